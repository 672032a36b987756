"""What entries with a moment may do besides: the clock, randomness, savepoints, scripts and FTS5."""

import sqlite3
import time
from contextlib import closing, suppress
from functools import partial
from types import MappingProxyType

import pytest

from multiraft import Abort, Entry
from multiraft.runtime.moment import FORMAT_TIMED
from multiraft.sqlite import connection, text
from tests.sqlite import test_sql
from tests.sqlite.machines import SERIES, Direct, Timed, catching


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("CURRENT_TIMESTAMP", "2024-02-29 12:34:56"),
        ("CURRENT_DATE || CURRENT_TIME", "2024-02-2912:34:56"),
        ("date()", "2024-02-29"),
        ("date('NOW', '+1 day')", "2024-03-01"),
        ("strftime('%f')", "56.789"),
        ("strftime('now %H', 'n' || 'ow', '+2 hours')", "now 14"),
        ("unixepoch()", 1_709_210_096),
        ("length(randomblob(5)) || length(randomblob(-1)) || length(randomblob('3'))", "513"),
        ("random() = random()", 0),
        ("last_insert_rowid()", 0),
    ],
)
@pytest.mark.parametrize(
    "script",
    [
        "CREATE TABLE t (v); INSERT INTO t VALUES ({})",
        "CREATE TABLE t (v DEFAULT ({})); INSERT INTO t DEFAULT VALUES",
        "CREATE TABLE t (v); CREATE VIEW w AS SELECT 1 AS a;"
        "CREATE TRIGGER r INSTEAD OF DELETE ON w BEGIN INSERT INTO t VALUES ({}); END; DELETE FROM w",
    ],
)
def test_the_clock_and_randomness_are_the_entrys(timed, script, expression, value):
    timed.script(script.format(expression))
    assert timed.ask("SELECT v FROM t") == [(value,)]


def test_random_values_are_equal_on_replicas_and_differ_between_entries(timed, make):
    other, sql = make(2, Timed), SERIES + "SELECT random(), randomblob(16) FROM s LIMIT 50"
    found = [timed.propose(sql) for _ in range(2)]
    assert [other.propose(sql) for _ in range(2)] == found
    assert len({value for rows in found for row in rows for value in row}) == 200


def test_a_query_has_the_present_time(timed):
    [(now, is_repeated)] = timed.ask("SELECT unixepoch(), random() = random()")
    assert (now, is_repeated) == (pytest.approx(time.time(), abs=600), 0)


@pytest.mark.parametrize(
    "sql", ["SELECT changes()", "SELECT last_insert_rowid()", "SELECT date('now', 'utc')"]
)
def test_a_query_sees_nothing_of_its_host(timed, sql):
    timed.propose("SELECT changes()")
    with pytest.raises(Abort, match="instead"):
        timed.ask(sql)


def test_entries_without_a_moment_keep_their_rules_between_the_others(timed):
    timed.script("CREATE TABLE t (a DEFAULT (changes())); CREATE TABLE u (a DEFAULT CURRENT_DATE)")
    for sql in ["INSERT INTO t DEFAULT VALUES", "INSERT INTO u DEFAULT VALUES", "SELECT random()"] * 2:
        timed.propose(sql)
        with pytest.raises(Abort, match="instead"):
            Direct.propose(timed, sql)
    assert timed.ask("SELECT * FROM t") == [(1,), (1,)]


ALLOWED = ("random", "Random", "CURRENT_", "date(", "time('NOW", "strftime", "julianday", "x'6e", "'subsec'")
ALLOWED += ("SELECT last_", "SELECT changes", "(changes()", "SAVEPOINT", "fts5", "foreign_keys = ")


@pytest.mark.parametrize("number", range(len(test_sql.REFUSED + test_sql.WRONG)))
def test_all_else_stays_refused(timed, number):
    timed.script("CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE); INSERT INTO t VALUES (1, 'a'), (2, 'b')")
    request = (test_sql.REFUSED + test_sql.WRONG)[number]
    if isinstance(request, str) and any(word in request for word in ALLOWED):
        timed.propose(request)
    else:
        timed.refuses(lambda db: timed.read(db, request))


def test_counters_and_savepoints(timed):
    timed.script("CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (7, 0)")
    timed.script(
        "INSERT INTO t (v) VALUES (1), (2);"
        "INSERT INTO t (v) VALUES (last_insert_rowid() || '/' || changes());"
        "SAVEPOINT a; DELETE FROM t; CREATE TABLE u (v); ROLLBACK TO a; RELEASE a"
    )
    assert timed.ask("SELECT v FROM t") == [(0,), (1,), (2,), ("9/2",)]
    timed.refuses("SAVEPOINT a; DELETE FROM t; RELEASE a; nonsense")


def test_begin_and_commit_enclose_a_script(timed):
    timed.script("BEGIN; CREATE TABLE t (v); COMMIT; BEGIN IMMEDIATE; INSERT INTO t VALUES (1); END")
    for script in ("BEGIN; DELETE FROM t", "DELETE FROM t; COMMIT", "BEGIN; BEGIN; COMMIT; COMMIT"):
        timed.refuses(script, "pairs")
    timed.refuses("BEGIN; DELETE FROM t; COMMIT; nonsense", "syntax")


@pytest.mark.parametrize("undo", [lambda db: db.execute("ROLLBACK"), lambda db: db.rollback()])
def test_a_rollback_is_never_ignored(timed, undo):
    def write(db):
        db.executescript("BEGIN; CREATE TABLE t (v)")
        with suppress(Exception):
            undo(db)
        with suppress(Exception):
            db.execute("COMMIT")

    timed.refuses(write, "ROLLBACK has undone")


@pytest.mark.parametrize("prefix", ["", "PRAGMA foreign_keys=OFF;"])
def test_a_dump_script_runs(timed, prefix):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(
            "CREATE TABLE z (id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE);"
            "INSERT INTO z VALUES (5, 'a;b');"
            "CREATE TABLE a (z REFERENCES z); INSERT INTO a VALUES (5); ANALYZE"
        )
        script = "\n".join(db.iterdump())
    timed.script(prefix + script)
    assert timed.ask("SELECT v FROM a JOIN z ON id = z") == [("a;b",)]
    timed.refuses("INSERT INTO a VALUES (6)", "FOREIGN KEY")


@pytest.mark.parametrize("prefix", ["", "PRAGMA foreign_keys=OFF;"])
def test_a_dump_with_a_row_that_refers_to_nothing_is_sent_to_load(timed, prefix):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(
            "CREATE TABLE z (id PRIMARY KEY); CREATE TABLE a (z REFERENCES z); INSERT INTO a VALUES (5)"
        )
        timed.refuses(prefix + "\n".join(db.iterdump()), "rows of a refer to nothing.*`load`")


MARK = "\ufeff"
TRIGGER = "CREATE TRIGGER r AFTER INSERT ON t BEGIN UPDATE t SET n = 1; END;"


@pytest.mark.parametrize(
    "script",
    [
        f"{MARK}-- A comment.\r\n{TRIGGER}\r\n",
        f"{MARK}SELECT 1;{MARK}{MARK}{TRIGGER}{MARK}",
        TRIGGER.replace(" ", f" {MARK}"),
        f"{MARK}BEGIN; {MARK}{TRIGGER} {MARK}COMMIT",
        f"{MARK}INSERT INTO t VALUES ('{MARK};', 2); ALTER TABLE t ADD a{MARK}b; ALTER TABLE t ADD [{MARK}]",
        f"{MARK}PRAGMA writable_schema = OFF; {TRIGGER}",
        MARK,
    ],
)
def test_a_byte_order_mark_is_a_space_as_in_sqlite(timed, script):
    script = ("CREATE TABLE t (v, n);", script, "INSERT INTO t (v) VALUES (0)")
    with closing(sqlite3.connect(":memory:")) as plain:
        for each in script:
            plain.executescript(each)
            timed.script(each)
        for sql in ("SELECT * FROM t", "SELECT name FROM pragma_table_info('t')"):
            assert timed.ask(MARK + sql) == plain.execute(sql).fetchall()


def test_a_byte_order_mark_hides_nothing_from_the_rules(timed):
    timed.script("CREATE TABLE t (v, n)")
    index = f"{MARK}CREATE UNIQUE INDEX i ON t (v) WHERE v > date('now')"
    timed.refuses(lambda db: db.execute(index), "would read the clock")
    timed.format = FORMAT_TIMED
    timed.refuses(MARK + TRIGGER, "incomplete input")  # as in 0.6


SEARCH = """
CREATE TABLE notes (id INTEGER PRIMARY KEY, body);
CREATE VIRTUAL TABLE search USING fts5(body, content=notes, content_rowid=id, tokenize=porter);
CREATE TRIGGER noted AFTER INSERT ON notes
BEGIN INSERT INTO search (rowid, body) VALUES (new.id, new.body); END;
INSERT INTO notes (body) VALUES ('running dogs'), ('cats')"""
FIND = "SELECT highlight(search, 0, '[', ']') FROM search WHERE search MATCH 'run' ORDER BY rank"


def test_full_text_search(timed, make):
    timed.script(SEARCH)
    (other := make(2, Timed)).restore(timed.snapshot())
    assert other.state() == timed.state()
    assert other.ask(FIND) == timed.propose(FIND) == [("[running] dogs",)]
    timed.script("ALTER TABLE search RENAME TO old; DROP TABLE old")
    assert timed.ask("SELECT name FROM sqlite_master WHERE name LIKE 'old%'") == []


@pytest.mark.parametrize(
    "sql", ["DELETE FROM search_config", "DROP TABLE Search_data", "ALTER TABLE search_idx ADD a"]
)
def test_the_tables_of_fts5_are_its_own(timed, sql):
    timed.script(SEARCH)
    timed.refuses(catching(sql), "belongs to an FTS5 table")


def test_a_search_table_that_is_out_of_step_stops_no_replica(timed):
    timed.script(SEARCH + "; DELETE FROM notes")
    for call in (timed.ask, timed.propose):
        with suppress(Abort):  # depending on the version
            call(FIND)
    timed.refuses("INSERT INTO search (search, rowid, body) VALUES ('delete', 9, 'a b c d e f')", "rebuild")
    assert [*timed.snapshot()]
    timed.script("INSERT INTO search (search) VALUES ('rebuild')")
    assert timed.ask(FIND) == []


NAMES = ["$1, $2", "$2, $1", ":a, :b", "$1::int, :a::b", "$a(x), $a(y)", ":€, :£", ":a, ?1 + :b - 1"]
MIXED = ["?, @x", ":a, @a", "?, $2::int", "?1, /* :c */ $a(x)"]


@pytest.mark.parametrize("marks", [*NAMES, *MIXED])
@pytest.mark.parametrize("values", [[1, 2], (1, 2)])
def test_a_sequence_binds_named_parameters(machine, marks, values):
    def write(db):
        db.execute("CREATE TABLE u (a, b, c)")
        db.execute(sql := f"INSERT INTO u VALUES ({marks}, ':d')", values)
        db.executemany(sql, [values])
        db.executemany("INSERT INTO u VALUES (:b, :a, ':d')", [{"a": 2, "b": 1}, (1, 2)])

    machine.apply([Entry(2, 1, write)])
    assert machine.ask("SELECT * FROM u") == [(1, 2, ":d")] * 4
    assert ":a" not in text.numbered(marks).sql


@pytest.mark.parametrize("marks", NAMES)
def test_columns_keep_the_names_of_parameters(timed, marks):
    def columns(db):
        db.execute(f"CREATE TABLE u AS SELECT {marks}", [1, 2])
        cursors = db.execute(f"SELECT {marks}", range(2)), db.execute("SELECT * FROM u")
        return [[column[0] for column in cursor.description] for cursor in cursors]

    assert timed.propose(columns) == [marks.split(", ")] * 2


class Ring:
    """Iterating over it never ends."""

    def __len__(self):
        return 2

    def __getitem__(self, index):
        return index % 2


def test_any_sequence_is_read_by_index(timed):
    timed.propose(lambda db: db.execute("CREATE TABLE u AS SELECT :a, :b(x\xa0y)", Ring()) and None)
    assert timed.ask("SELECT `:a`, `:b(x\xa0y)` FROM u") == [(0, 1)]


@pytest.mark.parametrize("values", [range(2**70), MappingProxyType({"a": 1})])
def test_what_is_no_usable_sequence_stops_no_replica(timed, values):
    timed.refuses(lambda db: db.execute("SELECT :a", values))


@pytest.mark.parametrize("marks", [*NAMES, *MIXED])
@pytest.mark.parametrize("values", [[1], [1, 2, 3]])
def test_a_sequence_needs_one_value_for_each_name(timed, marks, values):
    timed.refuses(lambda db: db.execute(f"SELECT {marks}", values), "Incorrect number of bindings")


def test_statements_are_prepared_once(timed, monkeypatch):
    timed.script("CREATE TABLE t (v)")
    for _ in range(2):
        timed.propose(lambda db: db.execute("INSERT INTO t VALUES (?)", [1]).rowcount)
        found = timed.ask(lambda db: db.execute("SELECT count() FROM t").fetchall())
        monkeypatch.setattr(connection, "authorize", None)  # SQLite would refuse to prepare
    assert found == [(2,)]


@pytest.mark.parametrize("empty", ["", ";", "-- a comment", "/* a comment */ ;"])
def test_an_empty_statement_does_not_repeat_an_earlier_error(timed, empty):
    """Only a replica that had run it before would fail."""
    timed.script("CREATE TABLE t (v UNIQUE); INSERT INTO t VALUES (1)")
    for _ in range(2):
        assert timed.propose(catching("INSERT INTO t VALUES (1)", empty)) == ["SQLITE_CONSTRAINT_UNIQUE"]
        assert timed.ask(catching("SELECT missing", empty)) == ["other"]


@pytest.mark.parametrize("bad", [[1], 2**70, "\ud800"])
@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("is_many", [False, True])
def test_a_bad_parameter_aborts_alike_whatever_ran_before(timed, bad, is_first, is_many):
    def write(value, db):
        sql = "INSERT INTO u VALUES (coalesce(?, ?))"
        rows = ([value, 7] if is_first else [7, value] for _ in db.execute("SELECT * FROM t"))
        if is_many:
            db.executemany(sql, rows)
        for row in rows:
            db.execute(sql, row)

    timed.script("CREATE TABLE t (v); CREATE TABLE u (v); INSERT INTO t VALUES (1), (2), (3)")
    reasons = set()
    for _ in range(2):
        with pytest.raises(Abort, match=r"not supported|too large|surrogates") as refused:
            timed.propose(partial(write, bad))
        reasons.add(str(refused.value))
        timed.propose(partial(write, 1))
    assert len(reasons) == 1
    assert timed.ask("SELECT count() FROM u") == [(6,)]


def test_an_error_that_is_being_handled_does_not_replace_the_next(timed):
    def write(db):
        try:
            db.execute("INSERT INTO t VALUES (?)", [[]])
        except sqlite3.ProgrammingError:
            return catching("INSERT INTO t VALUES (1), (1)")(db)

    timed.script("CREATE TABLE t (v UNIQUE)")
    assert timed.propose(write) == ["SQLITE_CONSTRAINT_UNIQUE"]


@pytest.mark.parametrize(
    ("sql", "rows", "rowcount"),
    [
        ("INSERT INTO t VALUES (?) RETURNING v", [(1,), (2,), (3,)], 0),
        ("INSERT INTO t VALUES (:v)returning*", [{"v": 1}, (2,), {"v": 3}], 0),
        ("INSERT INTO t VALUES (NULL) RETURNING v", [()] * 3, 0),
        ("INSERT INTO t VALUES ('returning') -- returning", [()] * 3, 3),
    ],
)
def test_executemany_with_returning_writes_every_row(timed, sql, rows, rowcount):
    timed.script("CREATE TABLE t (v)")
    for count in (3, 6):
        assert timed.propose(lambda db: db.executemany(sql, iter(rows)).rowcount) == rowcount
        assert timed.ask("SELECT count() FROM t") == [(count,)]


@pytest.mark.parametrize("returning", ["", "RETURNING v", "RETURNING CAST(x'ff' AS TEXT)"])
@pytest.mark.parametrize("nested", ["SELECT ? + 1", "INSERT INTO audit VALUES (?) RETURNING v + 1"])
def test_the_rows_of_executemany_may_come_from_other_statements(timed, returning, nested):
    def write(db):
        rows = (db.execute(nested, [number]).fetchall()[0] for number in (10, 20))
        db.executemany(f"INSERT INTO t VALUES (?) {returning}", rows)

    timed.script("CREATE TABLE t (v); CREATE TABLE audit (v)")
    for times in (1, 2):  # the second reuses the statements
        timed.propose(write)
        assert timed.ask("SELECT v FROM t") == [(11,), (21,)] * times
        assert timed.ask("SELECT v FROM audit") == ([(10,), (20,)] * times if "audit" in nested else [])


PATHS = "WITH RECURSIVE s(p) AS (SELECT 'a' UNION ALL SELECT p || '/a' FROM s LIMIT 3) SELECT p FROM s"
COUNT = "INSERT INTO t SELECT max(?, count()) FROM numbers WHERE v > 9"
SCAN = "SELECT v FROM numbers"


def insert_after_a_recursion(db):
    def rows():
        db.execute(PATHS).fetchall()
        yield from [(0,), ("x" * 70_000,)]

    db.executemany(COUNT, rows())


def fetch_after_a_recursion(db):
    cursor = db.execute(SCAN)
    db.execute(PATHS).fetchall()
    cursor.fetchall()


def fetch_after_a_refused_recursion(db):
    cursor = db.execute(SCAN)
    with pytest.raises(sqlite3.Error, match="one statement"):
        db.execute(PATHS + "; SELECT 1")
    cursor.fetchall()


@pytest.mark.parametrize(
    "write", [insert_after_a_recursion, fetch_after_a_recursion, fetch_after_a_refused_recursion]
)
def test_the_limit_of_a_recursion_does_not_depend_on_what_ran_before(timed, write):
    """A reused statement counts its earlier steps, so only a replica that has run it would abort."""

    def fill(db):
        db.executescript("CREATE TABLE t (v); CREATE TABLE numbers (v)")
        db.executemany("INSERT INTO numbers VALUES (?)", zip([*range(3000), "x" * 70_000]))

    def without_recursion(db):
        db.execute(SCAN).fetchall()
        db.execute(COUNT, [0])

    timed.propose(fill)
    for earlier in range(12):
        timed.close()
        for _ in range(earlier):
            timed.propose(without_recursion)
        timed.propose(write)


def test_a_cached_statement_does_not_keep_a_pragma_or_a_schema(timed):
    def delete(db):
        db.execute("DELETE FROM p")
        db.execute("INSERT INTO p VALUES (1)")

    def undone(db):
        db.execute("DROP TRIGGER r")
        db.execute("INSERT INTO p VALUES (2)")
        raise Abort

    timed.script(
        "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p ON DELETE RESTRICT);"
        "INSERT INTO p VALUES (1); INSERT INTO c VALUES (1); CREATE TABLE u (v);"
        "CREATE TRIGGER r AFTER INSERT ON p WHEN new.id = 2 "
        "BEGIN INSERT INTO u (rowid) VALUES (9223372036854775807); END"
    )
    timed.propose(lambda db: (db.execute("PRAGMA defer_foreign_keys = ON"), delete(db))[1])
    timed.refuses(delete, "FOREIGN KEY")
    timed.refuses(undone)
    timed.refuses("INSERT INTO p VALUES (2)", "rowid")


def test_the_step_limit_is_alike_with_and_without_cached_statements(timed):
    def count(db):
        for _ in range(100):
            db.execute("SELECT count() FROM t a, t b").fetchall()
            done[-1] += 1

    def attempt(db):
        done.append(0)
        count(db)

    done, ends = [], set()
    timed.script("CREATE TABLE t (v);" + SERIES + "INSERT INTO t SELECT n FROM s LIMIT 280")
    for before in range(4):
        timed.close()
        for _ in range(before):
            timed.propose(lambda db: db.execute("SELECT count() FROM t a, t b").fetchall())
        timed.refuses(attempt, "max_steps")
        ends.add(done[-1])
    assert len(ends) == 1


def test_the_limit_on_growth_is_each_calls_own(timed):
    timed.max_bytes = 1 << 20
    timed.script("CREATE TABLE t (v)")
    for _ in range(5):
        timed.script("INSERT INTO t VALUES (zeroblob(700000))")
    timed.refuses("INSERT INTO t VALUES (zeroblob(1100000))", "max_bytes")


def test_many_short_statements_cost_a_query_no_more_when_they_are_cached(timed):
    def count(db):
        return sum(db.execute("SELECT count() FROM t WHERE v = ?", [n]).fetchone()[0] for n in range(100))

    timed.script("CREATE TABLE t AS " + SERIES + "SELECT n AS v FROM s LIMIT 10000")
    assert timed.ask(count) == timed.propose(count) == 99


def test_a_savepoint_beside_an_unfinished_statement_aborts(timed):
    def write(db):
        for _ in db.execute("INSERT INTO t VALUES (1), (2), (3) RETURNING v"):
            db.execute("SAVEPOINT s")

    timed.script("CREATE TABLE t (v)")
    timed.refuses(write, "in progress")


def test_the_dump_of_a_newer_shell_runs(timed):
    timed.script(
        "PRAGMA foreign_keys=OFF; BEGIN; CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, v);"
        r"INSERT INTO t VALUES(1,unistr('a''\u000a\\u000a')),(2,'unistr(''\u000a'')');"
        "PRAGMA writable_schema=ON; CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);"
        "DELETE FROM sqlite_sequence; INSERT INTO sqlite_sequence VALUES('t',7);"
        "PRAGMA writable_schema=OFF; COMMIT; INSERT INTO t (v) VALUES (0)"
    )
    assert timed.ask("SELECT * FROM t") == [(1, "a'\n\\u000a"), (2, r"unistr('\u000a')"), (8, 0)]
    timed.refuses("INSERT INTO sqlite_schema VALUES ('table', 'f', 'f', 0, 'CREATE VIRTUAL ...')", "load the")


def test_external_content_may_be_named_like_the_own(timed):
    timed.script("CREATE TABLE f_content (v); CREATE VIRTUAL TABLE f USING fts5(v, content='f_content')")
    assert timed.propose("INSERT INTO f_content VALUES (1) RETURNING v") == [(1,)]
