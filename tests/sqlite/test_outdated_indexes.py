"""Loading a file whose indexes were computed by a SQLite that rounds otherwise."""

import sqlite3
from contextlib import closing

import pytest

from multiraft import Abort
from multiraft.sqlite.transfer import prepare_load


def written(folder, script, rounding):
    with closing(sqlite3.connect(path := folder / "file")) as db:
        db.create_function("round", 1, rounding, deterministic=True)
        db.executescript(f"{script}; INSERT INTO t (p) VALUES (2.5), (3.2)")
    return path


@pytest.mark.parametrize(
    "script",
    [
        "CREATE TABLE t (p); CREATE INDEX 'a b' ON t (round(p))",
        "CREATE TABLE t (p, r AS (round(p))); CREATE INDEX i ON t (p, r)",
        "CREATE TABLE t (p); CREATE INDEX i ON t (p) WHERE round(p) = 3",
    ],
)
def test_they_are_rebuilt_in_the_copy(tmp_path, script):
    before = (source := written(tmp_path, script, int)).read_bytes()
    with closing(sqlite3.connect(prepare_load(source, b"k", tmp_path))) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert db.execute("SELECT p FROM t WHERE round(p) = 3").fetchall() == [(2.5,), (3.2,)]
    assert source.read_bytes() == before


def test_rows_that_are_no_longer_unique_are_refused(tmp_path):
    source = written(tmp_path, "CREATE TABLE t (p); CREATE UNIQUE INDEX i ON t (round(p))", int)
    with pytest.raises(Abort, match="UNIQUE"):
        prepare_load(source, b"k", tmp_path)


@pytest.mark.parametrize("indexed", ["p", "round(p)"])
def test_an_index_that_has_more_rows_than_its_table_is_still_damage(tmp_path, indexed):
    source = written(
        tmp_path, f"CREATE TABLE t (p); CREATE TABLE u (p); CREATE INDEX i ON t ({indexed})", int
    )
    with closing(sqlite3.connect(source)) as db:
        db.execute("PRAGMA writable_schema = ON")
        db.executescript("UPDATE sqlite_master SET rootpage = 5 - rootpage WHERE type = 'table'")
    with pytest.raises(Abort, match="damaged"):
        prepare_load(source, b"k", tmp_path)
