"""Random calls keep a replica that stays open equal to one that is reopened and one that is restored."""

import random
import sqlite3

import pytest

from multiraft import Abort, Entry
from multiraft.database_errors import ABORTED
from multiraft.runtime.moment import FORMAT_TIMED
from tests.sqlite.machines import SERIES, Timed

SCHEMA = """
CREATE TABLE p (id INTEGER PRIMARY KEY, u UNIQUE, up REFERENCES p ON DELETE SET NULL,
    at DEFAULT (datetime('now')), token DEFAULT (hex(randomblob(4))));
CREATE TABLE c (id INTEGER PRIMARY KEY AUTOINCREMENT, p REFERENCES p ON DELETE CASCADE,
    body, day DEFAULT (date()));
CREATE TABLE r (p REFERENCES p ON DELETE RESTRICT, n DEFAULT (changes()));
CREATE VIRTUAL TABLE f USING fts5(body);
CREATE TRIGGER noted AFTER INSERT ON c BEGIN INSERT INTO f VALUES (new.body || ' ' || abs(random() % 9)); END;
CREATE INDEX ups ON p (up)"""
WRITES = [
    *["INSERT INTO p (u, up) VALUES ({0}, (SELECT id FROM p ORDER BY random()))"] * 3,
    *["INSERT INTO c (p, body) SELECT id, 'word {0}' FROM p ORDER BY random() LIMIT 3"] * 3,
    "INSERT INTO c (p, body) VALUES (last_insert_rowid(), changes())",
    "INSERT INTO c (body, day) VALUES ('x', iif({0} < 3, 'now', CURRENT_DATE))",
    "INSERT INTO r (p) VALUES ({0})",
    "DELETE FROM r",
    "UPDATE OR REPLACE p SET u = {0} WHERE id = (SELECT max(id) FROM p)",
    "DELETE FROM p WHERE id % 9 = {0}",
    "DELETE FROM f WHERE f MATCH '{0}'",
    "INSERT INTO f (f) VALUES ('optimize')",
    "INSERT INTO f (f) VALUES ('rebuild')",
    "INSERT INTO f (f, rank) VALUES ('rank', 'bm25({0}.5)')",
    "INSERT INTO f (f, rank) VALUES ('pgsz', 6{0})",
    "INSERT INTO f (f, rank) VALUES ('automerge', {0})",
    "SAVEPOINT s; DELETE FROM f; INSERT INTO f (f, rank) VALUES ('pgsz', 9{0}); ROLLBACK TO s",
    "SAVEPOINT s; DROP TRIGGER noted; INSERT INTO c (body) VALUES (1); ROLLBACK TO s",
    "PRAGMA defer_foreign_keys = ON",
    "CREATE INDEX days ON c (date(day))",
    "DROP INDEX days",
    "ALTER TABLE r ADD x{0} TEXT DEFAULT false; CREATE INDEX r{0} ON r (x{0})",
    "CREATE TABLE copy AS SELECT * FROM p, p, p, p, p, p LIMIT 0",
    "CREATE TABLE n (id INTEGER PRIMARY KEY, u UNIQUE, up REFERENCES p ON DELETE SET NULL, at, token);"
    "INSERT INTO n SELECT * FROM p; DROP TABLE p; ALTER TABLE n RENAME TO p",
    "INSERT INTO c (body) VALUES (zeroblob({0} * 20000))",
    "nonsense",
]
READS = [
    "SELECT rowid, rank FROM f WHERE f MATCH 'word' ORDER BY rank, rowid LIMIT 3",
    "SELECT count() FROM (SELECT 1 FROM c, c, c, c LIMIT 25000)",
    "SELECT count() FROM p WHERE at > datetime('now', '-1 day')",
    SERIES + "SELECT max(n) FROM (SELECT n FROM s LIMIT {0}000)",
    "PRAGMA table_info(p)",
]


class Small(Timed):
    max_steps, max_bytes = 200_000, 128 << 10


def call_of(source):
    scripts = [source.choice(WRITES + READS).format(source.randrange(9)) for _ in range(source.randint(1, 4))]
    catches, aborts = source.random() < 0.5, source.random() < 0.1

    def call(db):
        results = []
        for sql in ";".join(scripts).split(";"):
            try:
                results.append(((cursor := db.execute(sql)).fetchall(), cursor.rowcount, cursor.lastrowid))
            except sqlite3.Error as error:
                if not catches:
                    raise
                results.append(str(error))
        if aborts:
            raise Abort(results)
        return results

    return call


@pytest.mark.parametrize(
    "seed",
    [
        0,
        *(
            pytest.param(each, marks=pytest.mark.release if each > 3 else pytest.mark.slow)
            for each in range(1, 60)
        ),
    ],
)
def test_an_open_a_reopened_and_a_restored_replica_stay_equal(make, seed):
    source, applied = random.Random(seed), 0
    kept, reopened, restored = replicas = [make(group, Small) for group in (1, 2, 3)]
    for each in replicas:
        each.script(SCHEMA)
    for step in range(120):
        entry = kept.entry(call_of(source))
        if source.random() < 0.1:  # as during a rolling upgrade
            entry = Entry(entry.index, entry.term, entry.data)
        elif step % 5 == 0:
            entry.moment = entry.moment._replace(format=FORMAT_TIMED)
        kept.query(source.choice([*READS, "PRAGMA defer_foreign_keys = ON", "DELETE FROM c"]).format(1))
        reopened.close()
        if step % 7 == 0:
            restored.restore(kept.snapshot())
        [result], *others = [each.apply([entry]) for each in replicas]
        assert others == [[result]] * 2
        assert kept.state() == reopened.state() == restored.state()
        applied += ABORTED not in result
    assert applied > 30
    assert not any("index" in finding for (finding,) in kept.ask("PRAGMA integrity_check(p)"))
