"""Rebuilding a table that others refer to, and the limits of a migration."""

import json
import subprocess
import sys

import pytest

from multiraft import Abort
from tests.sqlite.machines import SERIES, Direct

SCHEMA = """
CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT);
CREATE TABLE orders (user INTEGER REFERENCES "Users" {});
INSERT INTO users VALUES (1, 'ann'), (2, 'bob'); INSERT INTO orders VALUES (1), (1), (2)"""
CASCADE = SCHEMA.format("ON DELETE CASCADE")
COPY = """CREATE TABLE new_users (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
INSERT INTO new_users SELECT * FROM users"""
SWAP = "DROP TABLE users; ALTER TABLE new_users RENAME TO users"
ORDERS = "SELECT user FROM orders"


@pytest.mark.parametrize("action", ["", "ON DELETE CASCADE", "ON DELETE SET NULL", "ON DELETE RESTRICT"])
@pytest.mark.parametrize(
    "script",
    [
        f"{COPY}; {SWAP}",
        f"PRAGMA defer_foreign_keys = ON; {COPY}; {SWAP}; PRAGMA defer_foreign_keys = OFF",
        f"PRAGMA foreign_keys = OFF; BEGIN; {COPY}; {SWAP}; PRAGMA foreign_key_check; COMMIT;"
        "PRAGMA foreign_keys = ON",
        f"CREATE VIEW w AS SELECT * FROM users; PRAGMA legacy_alter_table = ON; {COPY}; {SWAP}",
        "CREATE TABLE kept AS SELECT * FROM users; DROP TABLE users;"
        "CREATE TABLE users (id INTEGER PRIMARY KEY, name);"
        "INSERT INTO users SELECT * FROM kept; DROP TABLE kept",
    ],
)
def test_a_rebuilt_table_keeps_the_rows_that_refer_to_it(timed, action, script):
    timed.script(SCHEMA.format(action))
    timed.script(script)
    assert timed.ask(ORDERS) == [(1,), (1,), (2,)]
    timed.refuses("INSERT INTO orders VALUES (9)", "FOREIGN KEY")
    assert timed.propose("PRAGMA legacy_alter_table") == [(0,)]


@pytest.mark.parametrize(
    "script",
    [
        f"{COPY} WHERE id = 1; {SWAP}",
        f"{COPY}; DROP TABLE users",
        "ALTER TABLE users RENAME TO x; CREATE TABLE users (id INTEGER PRIMARY KEY, name);"
        "INSERT INTO users SELECT * FROM x; DROP TABLE x",
        "CREATE TABLE n (id INTEGER PRIMARY KEY, title); ALTER TABLE users RENAME TO x;"
        "ALTER TABLE n RENAME TO users; INSERT INTO users SELECT * FROM x; DROP TABLE x",
        "CREATE TABLE n AS SELECT id AS key FROM users; DROP TABLE users",
        "PRAGMA foreign_keys = OFF; DELETE FROM users",
        "PRAGMA foreign_keys = OFF; DROP TABLE users",
    ],
)
def test_a_rebuild_that_would_lose_them_is_undone(timed, script):
    timed.script(CASCADE)
    timed.refuses(script, "rows of orders would refer to nothing")
    timed.script("DELETE FROM users WHERE id = 1")
    assert timed.ask(ORDERS) == [(2,)]


@pytest.mark.parametrize("name", ["new_users", "tmp"])
def test_a_rebuild_in_separate_calls_loses_nothing(timed, name):
    timed.script(CASCADE)
    timed.script(COPY.replace("new_users", name))
    timed.script("INSERT INTO users VALUES (3, 'cy'); INSERT INTO orders VALUES (3)")
    timed.refuses("DROP TABLE users", "all in one call")
    timed.refuses(SWAP.replace("new_users", name), "all in one call")
    timed.script("DELETE FROM orders WHERE user = 3")
    timed.script(SWAP.replace("new_users", name))
    assert len(timed.ask(ORDERS)) == 3


@pytest.mark.parametrize(
    "rest", ["", "CREATE TABLE users (id INTEGER PRIMARY KEY); INSERT INTO users VALUES (7)"]
)
def test_a_table_that_is_only_dropped_runs_its_actions_as_ever(timed, rest):
    timed.script(CASCADE)
    timed.script(f"DROP TABLE users; {rest}")
    assert timed.ask(ORDERS) == []


def test_dropping_another_table_leaves_the_actions_on(timed):
    timed.script(CASCADE + "; CREATE TABLE other (v)")
    timed.script("CREATE TABLE x AS SELECT 1; DELETE FROM users WHERE id = 1; DROP TABLE other")
    assert timed.ask(ORDERS) == [(2,)]


def test_an_entry_of_an_earlier_release_replays_to_the_same_state(timed):
    timed.script(CASCADE)
    with pytest.raises(Abort, match="Wait instead") as caught:
        Direct.propose(timed, "PRAGMA foreign_keys = OFF")
    assert "defer_foreign_keys" not in caught.value.value
    assert Direct.propose(timed, f"{COPY}; {SWAP};; {ORDERS}") == []


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["django", "alembic"])
def test_generated_migrations_run_on_tables_with_rows(timed, tool):
    first, *later = json.loads(
        subprocess.check_output([sys.executable, "-m", "tests.sqlite.generated", tool])
    )
    timed.script(first)
    timed.script("INSERT INTO shop_customer (name) VALUES ('ann'), ('bob')")
    timed.script("INSERT INTO shop_sale (customer_id) VALUES (1), (2), (2)")
    assert any("DROP TABLE shop_customer" in each.replace('"', "") for each in later)
    for script in later:
        timed.script(script)
    joined = (
        "SELECT title, date(since), date(created) FROM shop_sale JOIN shop_customer c ON c.id = customer_id"
    )
    assert timed.ask(joined) == [(name, "2024-02-29", "2024-02-29") for name in ("ann", "bob", "bob")]
    timed.refuses("INSERT INTO shop_sale (customer_id) VALUES (9)")


@pytest.fixture
def large(timed):
    timed.max_bytes, timed.max_steps = 256 << 10, 200_000
    timed.script("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
    for _ in range(20):
        timed.script(SERIES + "INSERT INTO t (v) SELECT printf('%30d', n) FROM s LIMIT 2000")
    return timed


@pytest.mark.parametrize(
    "script",
    [
        "CREATE INDEX i ON t (v)",
        "CREATE TABLE u (id INTEGER PRIMARY KEY, v TEXT); INSERT INTO u SELECT * FROM t; DROP TABLE t",
        "PRAGMA user_version = 1; UPDATE t SET v = v || v",
        "CREATE VIRTUAL TABLE f USING fts5(v); INSERT INTO f SELECT v FROM t",
    ],
)
def test_the_limits_of_a_migration_grow_with_the_database(large, script):
    large.refuses("UPDATE t SET v = v || v", "max_")
    large.script(script)
    large.refuses("CREATE TABLE w (v);" + SERIES + "SELECT count() FROM s", "max_steps")


@pytest.mark.parametrize("quick_s", [0, 100])
def test_an_endless_migration_aborts(large, monkeypatch, quick_s):
    monkeypatch.setattr("multiraft.sqlite.machine.QUICK_S", quick_s)
    large.refuses("CREATE TABLE w (v);" + SERIES + "INSERT INTO w SELECT zeroblob(9000) FROM s", "max_bytes")
    large.refuses("INSERT INTO t (v) VALUES (zeroblob(500000))", "max_bytes")


def test_the_copy_of_a_table_that_refers_to_itself_is_kept_between_calls(timed):
    columns = "(id INTEGER PRIMARY KEY, up REFERENCES tree ON DELETE CASCADE)"
    timed.script(f"CREATE TABLE tree {columns}; INSERT INTO tree VALUES (1, NULL), (2, 1)")
    timed.script(f"CREATE TABLE tmp {columns}; INSERT INTO tmp SELECT * FROM tree")
    timed.refuses("DROP TABLE tree", "all in one call")
    timed.script("DROP TABLE tree; ALTER TABLE tmp RENAME TO tree")
    assert timed.ask("SELECT * FROM tree") == [(1, None), (2, 1)]
