"""What SQL may do in a `SqliteMachine`."""

import sqlite3
from contextlib import suppress
from itertools import product

import pytest

from multiraft import Abort
from multiraft.sqlite import rules
from tests.sqlite.machines import SERIES, catching

LARGEST = 2**63 - 1
PATHS = "WITH RECURSIVE p(x) AS (SELECT 'a' UNION ALL SELECT {} FROM p) SELECT count() FROM p"
CONCATENATION = PATHS.format("x || '/abc'")


def pragma_in_a_loop(db):
    for _ in db.execute("SELECT id FROM t UNION ALL SELECT id FROM t"):
        db.execute("PRAGMA defer_foreign_keys = ON")


REFUSED = [
    *(f"SELECT {each}" for each in ("random()", "RandomBlob(4)", "CURRENT_TIMESTAMP", "sqlite_version()")),
    *(f"SELECT {each}" for each in ("date()", "time('NOW')", "strftime('%s')", "julianday('n' || 'ow')")),
    *(f"SELECT datetime({each})" for each in ("x'6e6f7700ff'", "'subsec'", "0, 'localtime'", "0, 'UTC'")),
    *(f"SELECT {each}()" for each in ("last_insert_rowid", "changes", "total_changes")),
    *(
        f"CREATE TABLE u (v DEFAULT ({each}));; INSERT INTO u DEFAULT VALUES"
        for each in ("CURRENT_TIME", "random()", "date('now')", "changes()")
    ),
    "CREATE TRIGGER r AFTER DELETE ON t BEGIN SELECT random(); END;; DELETE FROM t",
    *(
        "BEGIN",
        "COMMIT",
        "END",
        "ROLLBACK",
        "SAVEPOINT s",
        "ATTACH ':memory:' AS other",
        "ANALYZE",
        "REINDEX",
    ),
    *("CREATE TEMP TABLE u (v)", "CREATE TABLE TEMP.u (v)", "CREATE TEMP VIEW u AS SELECT 1"),
    "CREATE TEMP TRIGGER r AFTER DELETE ON t BEGIN SELECT 1; END",
    *(f"PRAGMA {each}" for each in ("writable_schema = 1", "foreign_keys = 0", "query_only = 0")),
    *(f"PRAGMA {each}" for each in ("temp.user_version = 1", "application_id = 1", "integrity_check")),
    *("SELECT * FROM pragma_database_list", "EXPLAIN SELECT 1", "CREATE VIRTUAL TABLE u USING fts5(v)"),
    *("DELETE FROM MULTIRAFT_state", "SELECT count() FROM multiraft_receipts", "DROP INDEX multiraft_expiry"),
    *("ALTER TABLE t RENAME TO multiraft_t", "CREATE TABLE u (v REFERENCES multiraft_state)"),
    "CREATE UNIQUE INDEX i ON multiraft_receipts (data)",
    *(f"INSERT INTO t VALUES ({LARGEST}, 1)", f"UPDATE t SET id = {LARGEST} WHERE id = 1 RETURNING v"),
    catching(f"INSERT OR FAIL INTO t VALUES ({LARGEST}, 1), (1, 1)"),
    f"CREATE TABLE u (id INTEGER PRIMARY KEY AUTOINCREMENT);; INSERT INTO u VALUES ({LARGEST}), (NULL)",
    *(SERIES + "SELECT count() FROM s", SERIES + "SELECT zeroblob(1e6) FROM s"),
    "CREATE TABLE u (v);;" + SERIES + "INSERT INTO u SELECT zeroblob(1e6) FROM s",
    catching(SERIES + "SELECT count() FROM s"),
    lambda db: all(db.execute("SELECT 1") for _ in iter(int, 1)),
    "WITH c0 AS (SELECT 1)"
    + "".join(f", c{n + 1} AS (SELECT * FROM c{n})" for n in range(25_000))
    + " SELECT * FROM c25000",
    'CREATE INDEX i ON t (id) WHERE v != "a";; ALTER TABLE t ADD a',
    "PRAGMA defer_foreign_keys = OFF",
    "CREATE VIEW w AS SELECT 1 AS _rowid_",
    lambda db: db.commit(),
    lambda db: db.close(),
    lambda db: db.total_changes,
    lambda db: db.create_function("f", 0, int),
    lambda db: setattr(db, "isolation_level", "DEFERRED"),
]
WRONG = [
    *("nonsense", "SELECT 1; SELECT 2", "SELECT ?", "SELECT '\0'", "SELECT '\ud800'", "VACUUM"),
    *("INSERT INTO t VALUES (1, 1)", "INSERT INTO t VALUES ('x', 1)", "SELECT zeroblob(1e8)"),
    *("SELECT CAST(x'ff' AS TEXT)", "SELECT json('{')", "SELECT count() FROM dbstat"),
    "CREATE TABLE u (v REFERENCES t DEFERRABLE INITIALLY DEFERRED);; INSERT INTO u VALUES (99)",
    catching("INSERT OR ROLLBACK INTO t VALUES (1, 1)", "INSERT INTO t VALUES (9, 9)"),
    *(lambda db, value=value: db.execute("SELECT ?", [value]) for value in (2**63, {}, "\ud800")),
    f"CREATE VIEW w AS {SERIES} SELECT count() FROM s;; INSERT INTO w VALUES (1)",
    pragma_in_a_loop,
    lambda db: db.execute("SELECT ?", [memoryview(b"abcd")[::2]]),
    lambda db: db.execute(None),
    lambda db: db.executescript(None),
    lambda db: db.executemany("INSERT INTO t (v) VALUES (?)", 5),
    lambda db: (db.execute("SELECT * FROM t"), db.execute("DROP TABLE t")),
]


@pytest.mark.parametrize("number", range(len(REFUSED + WRONG)))
def test_the_entry_is_undone_and_counts_as_applied(machine, make, number):
    before, request = machine.state(), (REFUSED + WRONG)[number]
    with pytest.raises(Abort, match="instead" if request in REFUSED else None):
        machine.propose(lambda db: (db.execute("INSERT INTO t VALUES (2, 'b')"), machine.read(db, request)))
    assert (machine.state(), make().applied_index) == (before, 2)
    assert machine.propose("INSERT INTO t (v) VALUES ('c') RETURNING id") == [(2,)]


@pytest.mark.parametrize(
    ("sql", "value"),
    [
        ("SELECT date('2024-02-28', '+1 day') || strftime('now %Y', 0, 'unixepoch')", "2024-02-29now 1970"),
        ("CREATE INDEX i ON t (date(v));; SELECT 'random(); multiraft_'", "random(); multiraft_"),
        ("SELECT sum(value) FROM json_each('[1, 2]')", 3),
        ("PRAGMA foreign_keys = ON; ALTER TABLE t ADD j TEXT AS (json(v));; SELECT v FROM t", "a"),
        ("SELECT p.name FROM sqlite_master m, pragma_table_info(m.name) p ORDER BY 1 DESC LIMIT 1", "v"),
        (
            "CREATE VIEW w AS SELECT * FROM t; /* ; ' */ CREATE TRIGGER r INSTEAD OF UPDATE ON w BEGIN "
            "DELETE FROM t; END; UPDATE w SET v = 1;; SELECT count() FROM t",
            0,
        ),
        ("CREATE TABLE u (parent_rowid_hint);; SELECT count() FROM u", 0),
        (SERIES + "SELECT length(zeroblob(7 * n)) FROM s WHERE n = 10000 LIMIT 1", 70_000),
        (
            f"CREATE VIEW w AS {SERIES} SELECT n FROM s LIMIT 20000;;"
            "SELECT length(json_group_array(n)) FROM w",
            108_895,
        ),
        ("PRAGMA user_version = 7;; PRAGMA user_version", 7),
        ("ALTER TABLE t ADD w DEFAULT ';' CHECK (w != ''); ALTER TABLE t RENAME TO u;; SELECT w FROM u", ";"),
        ("ALTER TABLE t ADD w; ALTER TABLE t DROP w;; SELECT count() FROM pragma_table_info('t')", 2),
        (
            f"CREATE TABLE u (k PRIMARY KEY) WITHOUT ROWID;; INSERT INTO u VALUES ({LARGEST}) RETURNING k",
            LARGEST,
        ),
        ("CREATE TABLE u (temp, multiraft);; INSERT INTO u VALUES (CAST(x'ff' AS TEXT), 1) RETURNING 1", 1),
    ],
)
def test_ordinary_sql_works_and_survives_a_snapshot(machine, make, sql, value):
    assert machine.propose(sql) == [(value,)]
    (other := make(2)).restore(machine.snapshot())
    assert other.state() == machine.state()


@pytest.mark.parametrize(
    "sql",
    [
        CONCATENATION,
        PATHS.format("printf('%s/abc', x)"),
        f"CREATE VIEW p AS {CONCATENATION};; SELECT * FROM p",
        f"CREATE VIEW w AS {CONCATENATION.replace('p', 'path')};; WITH x AS (SELECT 1) SELECT * FROM w, x",
        f"CREATE VIEW p AS {CONCATENATION};; WITH c AS (SELECT * FROM p) SELECT * FROM c",
        f"CREATE TRIGGER r AFTER DELETE ON t BEGIN {CONCATENATION}; END;; DELETE FROM t",
    ],
)
def test_an_endless_path_ends_before_its_steps_are_used_up(machine, sql):
    machine.max_steps *= 2
    with pytest.raises(Abort, match="too big"):
        machine.propose(sql)


@pytest.mark.parametrize("name", [*rules.REFUSED_FUNCTIONS, *rules.TIME_FUNCTIONS])
def test_no_replaced_function_makes_a_schema_that_sqlite_cannot_open(machine, make, name):
    for count, form in product(range(4), ("CHECK ({})", "DEFAULT ({})", "AS ({})")):
        call = f'"{name}"({", ".join("1" * count)})'
        with suppress(Abort):
            machine.propose(f"CREATE TABLE u (a, b {form.format(call)})")
            assert make().applied_index == machine.applied_index
            machine.propose("DROP TABLE u")
    assert machine.state()


@pytest.mark.parametrize(
    "other", ["", "CREATE TABLE u (a); INSERT INTO u VALUES (1); ALTER TABLE u ADD k TEXT DEFAULT false;"]
)
def test_deleting_the_row_under_a_join_is_not_taken_for_damage(machine, other):
    def delete(db):
        for _ in db.execute(
            "SELECT coalesce(l.price, o.price) FROM o LEFT JOIN l ON l.o = o.id WHERE done = 1"
        ):
            db.execute("DELETE FROM o WHERE id = 1")

    machine.propose(
        f"{other} CREATE TABLE o (id INTEGER PRIMARY KEY, done, price); CREATE INDEX i ON o (done);"
        "CREATE TABLE l (o INTEGER, price); CREATE INDEX j ON l (o);"
        "INSERT INTO o VALUES (1, 1, 9), (2, 1, 9);; INSERT INTO l VALUES (1, 5), (1, 6), (1, NULL)"
    )
    try:
        machine.propose(delete)
        left = 1  # a version of SQLite that does not mind
    except Abort:
        left = 2
    assert machine.propose("SELECT count() FROM o") == [(left,)]


def test_a_slow_call_that_exceeds_a_small_max_bytes_aborts(machine, monkeypatch):
    monkeypatch.setattr("multiraft.sqlite.machine.QUICK_S", 0)
    machine.max_bytes = 128 << 10
    with pytest.raises(Abort, match="max_bytes"):
        machine.propose("CREATE TABLE u (v);;" + SERIES + "INSERT INTO u SELECT zeroblob(1000) FROM s")


def test_rows_in_any_result_become_tuples(machine):
    def rows(db):
        db.row_factory = sqlite3.Row
        return "ok", {"rows": db.execute("SELECT * FROM t").fetchall()}

    assert machine.propose(rows) == machine.ask(rows) == ("ok", {"rows": [(1, "a")]})


def test_a_violated_constraint_can_be_caught(machine):
    request = catching("INSERT INTO t VALUES (2, 'a')", "INSERT INTO t VALUES (2, 'b')")
    assert machine.propose(request) == ["SQLITE_CONSTRAINT_UNIQUE"]
    assert machine.ask("SELECT v FROM t") == [("a",), ("b",)]


@pytest.mark.parametrize("sql", ["DELETE FROM t", "DROP TABLE t", "PRAGMA user_version = 1"])
def test_a_query_changes_nothing(machine, sql):
    with pytest.raises(Abort, match="use a proposal"):
        machine.ask(sql)
    assert machine.propose("DELETE FROM t RETURNING v") == [("a",)]


def test_nothing_stays_on_the_connection(machine):
    def leave(db):
        db.row_factory, db.text_factory = sqlite3.Row, bytes
        assert db.execute("INSERT INTO t VALUES (5, 'b')").lastrowid == 5
        db.execute("PRAGMA defer_foreign_keys = ON")
        return db, (cursor := db.execute("SELECT v FROM t")), dict(cursor.fetchone())

    db, _open_cursor, row = machine.propose(leave)
    assert row == {"v": b"a"}
    with pytest.raises(sqlite3.ProgrammingError):
        db.execute("DELETE FROM t")
    assert machine.propose(lambda db: db.execute("INSERT OR IGNORE INTO t VALUES (1, 1)").lastrowid) == 0
    machine.ask("PRAGMA defer_foreign_keys = ON")
    assert machine.propose("DROP TABLE t;; SELECT 'a', * FROM pragma_defer_foreign_keys") == [("a", 0)]


def test_the_step_limit_does_not_depend_on_earlier_calls(machine):
    def count(db):
        counts.append(0)
        for _ in db.execute(SERIES + "SELECT n FROM s WHERE n % 10 = 0"):
            counts[-1] += 1

    counts = []
    for before in (int, lambda: machine.ask(SERIES + "SELECT n FROM s LIMIT 777"), machine.close):
        before()
        with pytest.raises(Abort, match="max_steps"):
            machine.propose(count)
    assert counts[0] == counts[1] == counts[2] > 0


@pytest.mark.parametrize(("value", "told"), [({"a": 1}, {"a": 1}), (object(), "<object>")])
def test_only_abort_becomes_a_result(machine, make, value, told):
    def write(db):
        db.execute("DELETE FROM t")
        raise errors.pop()

    errors = [KeyError("unknown proposal"), Abort(value)]
    with pytest.raises(Abort) as caught:
        machine.propose(write)
    with pytest.raises(KeyError):
        machine.propose(write)
    assert (caught.value.value, make().applied_index, machine.ask("SELECT v FROM t")) == (told, 2, [("a",)])
