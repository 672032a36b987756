"""What SQL may do in a `SqliteMachine`."""

import sqlite3

import pytest

from multiraft import Abort
from tests.sqlite.machines import SERIES, catching

LARGEST = 2**63 - 1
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
    "WITH RECURSIVE p(x) AS (SELECT 'a' UNION ALL SELECT x || '/abc' FROM p) SELECT count() FROM p",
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
