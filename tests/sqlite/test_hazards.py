"""Statements that SQLite accepts, but that would make replicas differ, break an index or stop a tenant."""

import os
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import suppress

import pytest

from multiraft import Abort
from multiraft.sqlite import files
from tests.sqlite.machines import SERIES, Direct, Timed


def is_intact(machine):
    return not any("index" in finding for (finding,) in machine.ask("PRAGMA integrity_check"))


@pytest.mark.parametrize("source", ["{}", "(SELECT * FROM {})"])
def test_no_column_gets_a_random_name(timed, source):
    timed.script("".join(f"CREATE TABLE {each} (id, {each});" for each in "abcdef"))
    timed.refuses("CREATE TABLE r AS SELECT * FROM " + source.format("a, b, c, d, e, f"), "AS instead")
    timed.script('CREATE TABLE r AS SELECT *, 1 AS "port:8080" FROM ' + source.format("a, b, c, d, e"))


@pytest.mark.parametrize(
    ("schema", "sql"),
    [
        ("CREATE INDEX i ON t (julianday(due))", "INSERT INTO t (due) VALUES ('now')"),
        ("CREATE INDEX i ON t (\"date\"(trim(due), '+1 day'))", "UPDATE t SET due = ' NOW'"),
        ("CREATE INDEX i ON t (a) WHERE strftime('%Y', due) > '0'", "UPDATE t SET due = x'6e6f77'"),
        ("UPDATE t SET due = 'now'", "CREATE INDEX i ON t (unixepoch(due))"),
        ("", "CREATE INDEX i ON t (a) WHERE due > date('now', '-1 day')"),
        ("DELETE FROM t", "CREATE INDEX i ON t (a) WHERE due > date()"),
        ("", "CREATE TABLE u (born, age AS (julianday('now') - julianday(born)))"),
        ("ALTER TABLE t ADD g AS (time(due)); CREATE INDEX i ON t (g)", "UPDATE t SET due = 'now'"),
        (
            "CREATE TABLE u (due, g AS (time(due)) STORED UNIQUE);"
            "CREATE TRIGGER r AFTER DELETE ON t BEGIN INSERT INTO u VALUES ('now'); END",
            "DELETE FROM t",
        ),
    ],
)
def test_no_index_depends_on_the_clock(timed, schema, sql):
    timed.script(f"CREATE TABLE t (a, due); INSERT INTO t VALUES (1, '2030-01-01'); {schema}")
    timed.refuses(sql, "would read the clock")


def test_the_clock_works_beside_an_index_on_dates(timed):
    timed.script(
        "CREATE TABLE t (day DEFAULT (date('now')), at DEFAULT (strftime('%s', 'now')), note,"
        "hour AS (time(at)));"
        "CREATE INDEX i ON t (date(day)); CREATE INDEX j ON t (strftime('%Y', day));"
        "INSERT INTO t (note) VALUES ('now'); UPDATE t SET note = time() WHERE date(day) = date('now')"
    )
    assert timed.ask("SELECT day, note FROM t") == [("2024-02-29", "12:34:56")]


ADDED = "CREATE TABLE t (a); INSERT INTO t VALUES (1), (2); ALTER TABLE t ADD k VARCHAR(5) DEFAULT false;"


@pytest.mark.parametrize(
    "index", ["CREATE INDEX i ON t (k)", "ALTER TABLE t ADD g AS (k); CREATE INDEX i ON t (g)"]
)
def test_an_index_on_a_boolean_default_in_text_works_or_aborts(timed, index):
    timed.script(ADDED + "CREATE INDEX other ON t (a)")
    try:
        timed.script(index)
    except Abort as abort:
        timed.script(abort.value.partition("run ")[2].removesuffix(" first") + f"; {index}")
    timed.script("UPDATE t SET a = a + 5")
    assert is_intact(timed)


def test_such_an_index_of_an_earlier_release_stops_no_replica(timed):
    Direct.propose(timed, ADDED + "CREATE INDEX i ON t (k);; UPDATE t SET a = a + 5")
    with suppress(Abort):
        timed.script("DELETE FROM t WHERE a = 6")
    timed.script("REINDEX t; DELETE FROM t WHERE a = 6")
    assert is_intact(timed)


REPLACING = [
    "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, p REFERENCES t ON DELETE SET NULL)",
    "CREATE TABLE t (id PRIMARY KEY, u UNIQUE, p REFERENCES t (u) ON DELETE SET DEFAULT) WITHOUT ROWID",
    "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, p REFERENCES t ON DELETE CASCADE ON UPDATE CASCADE)",
    "CREATE TABLE T (id INTEGER PRIMARY KEY, u UNIQUE ON CONFLICT REPLACE,p REFERENCES t ON DELETE SET NULL)",
    "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, p REFERENCES c ON DELETE SET NULL);"
    "CREATE TABLE c (id INTEGER PRIMARY KEY REFERENCES t ON DELETE CASCADE);"
    "CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO c VALUES (new.id); END",
    "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, p);"
    "CREATE TABLE c (id REFERENCES t ON DELETE CASCADE);"
    "CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO c VALUES (new.id); END;"
    "CREATE TRIGGER b AFTER DELETE ON c BEGIN UPDATE t SET p = NULL WHERE p = old.id; END",
]


@pytest.mark.parametrize("schema", REPLACING)
def test_replacing_a_row_that_is_referred_to_works_or_aborts(timed, schema):
    timed.script(
        f"{schema}; CREATE INDEX i ON t (p); CREATE TABLE moves (id, u);"
        "CREATE TRIGGER m AFTER INSERT ON moves BEGIN UPDATE t SET u = new.u WHERE id = new.id; END"
    )
    source, applied = random.Random(1), 0
    statements = [
        *["INSERT OR REPLACE INTO t VALUES ({}, {}, nullif({}, 1))", "REPLACE INTO moves VALUES ({}, {})"],
        *["UPDATE OR REPLACE t SET u = {} WHERE id = {}", "UPDATE t SET u = {} WHERE id = {}"],
        *["UPDATE t SET p = {} WHERE id = {}", "INSERT INTO t VALUES ({}, {}, NULL)"],
    ]
    for _ in range(250):
        with suppress(Abort):
            timed.script(source.choice(statements).format(*source.choices("123", k=3)))
            applied += 1
        assert is_intact(timed)
    assert applied > 100


def test_without_a_temporary_directory_sqlite_uses_the_data_directory(timed, tmp_path, monkeypatch):
    def opened():
        links = [f"/proc/self/fd/{each}" for each in os.listdir("/proc/self/fd")]
        return [os.path.dirname(os.readlink(each)) for each in links if "(deleted)" in os.path.realpath(each)]

    def sort(db):
        cursor = db.execute("SELECT printf('%2000d', a.n - b.n) FROM t a, t b ORDER BY 1")
        return next(cursor) and opened()

    timed.script("CREATE TABLE t AS " + SERIES + "SELECT n FROM s LIMIT 70")
    timed.close()
    files._ensure_temporary_folder.cache_clear()
    monkeypatch.setattr(files, "TEMPORARY_FOLDERS", ("/missing",))
    monkeypatch.setenv("TMPDIR", "/missing")
    monkeypatch.delenv("SQLITE_TMPDIR", raising=False)
    try:
        assert str(tmp_path / "sqlite") in timed.propose(sort)
    finally:
        sqlite3.connect(":memory:").execute("PRAGMA temp_store_directory = ''").connection.close()


KEEP_SYNCED = r"""
#include <stdio.h>
#include <string.h>
#include <unistd.h>
#include <fcntl.h>
int fdatasync(int file) {
    char link[64], path[4096] = "", copy[4200], data[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || !strstr(path, ".sqlite3")) return 0;
    snprintf(copy, sizeof copy, "synced/sqlite%s", strrchr(path, '/'));
    int out = open(copy, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    for (long at = 0, count; (count = pread(file, data, sizeof data, at)) > 0; at += count)
        if (write(out, data, count) != count) return -1;
    return close(out);
}
int fsync(int file) { return fdatasync(file); }
"""
WRITE_AND_DIE = """
import os, sys
from tests.sqlite.machines import Timed
os.chdir(sys.argv[1])
machine = Timed(1, "live")
machine.script("CREATE TABLE t (v)")
for _ in range(3):
    machine.script("INSERT INTO t VALUES (1)")
machine.sync()
machine.script("INSERT INTO t VALUES (1)")
os._exit(0)
"""


@pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")
def test_what_was_synced_survives_a_power_cut(tmp_path):
    """Each sync copies its file. The copies are what a disk would certainly have."""
    library = tmp_path / "keep.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"], input=KEEP_SYNCED.encode(), check=True
    )
    (tmp_path / "synced/sqlite").mkdir(parents=True)
    environment = os.environ | {"LD_PRELOAD": str(library)}
    subprocess.run([sys.executable, "-c", WRITE_AND_DIE, tmp_path], env=environment, check=True)
    (tmp_path / "synced/sqlite/1.sqlite3-journal").unlink(missing_ok=True)  # SQLite has deleted it
    machine = Timed(1, tmp_path / "synced")
    assert (machine.applied_index, machine.ask("SELECT count() FROM t")) == (4, [(3,)])
    machine.close()


@pytest.mark.parametrize("sql", ["REPLACE INTO likes VALUES (1)", "UPDATE t SET u = replace(u, 'a', 'b')"])
def test_an_update_that_replaces_no_row_checks_no_index(timed, monkeypatch, sql):
    timed.script(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, n, p REFERENCES t ON DELETE CASCADE);"
        "CREATE TABLE likes (t UNIQUE ON CONFLICT REPLACE REFERENCES t ON DELETE CASCADE);"
        "CREATE TRIGGER a AFTER INSERT ON likes BEGIN UPDATE t SET n = n + 1; END;"
        "CREATE TRIGGER b AFTER UPDATE OF u ON t BEGIN UPDATE t SET n = n + 1; END;"
        "INSERT INTO t VALUES (1, 'a', 0, NULL)"
    )
    monkeypatch.setattr("multiraft.sqlite.hazards._findings", None)
    timed.script(sql)
    assert timed.ask("SELECT n FROM t") == [(1,)]
