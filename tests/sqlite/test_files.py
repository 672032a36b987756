"""The files of a `SqliteMachine`: open ones, damaged ones, snapshots and the format."""

import lzma
import os
import resource
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import cbor2
import psutil
import pytest

from multiraft import Abort, LaterVersion, StorageFailed
from multiraft.cluster.machine.receipts import Stored
from multiraft.database_errors import unless_aborted
from multiraft.engine.groups.causes import is_storage_error
from multiraft.sqlite import files
from tests.sqlite.machines import SERIES, catching

FILL = SERIES + "INSERT INTO t (v) SELECT n || hex(zeroblob(500)) FROM s LIMIT 1000"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "sqlite" / "1.sqlite3"


def open_in(folder):
    return [each.path for each in psutil.Process().open_files() if each.path.startswith(str(folder))]


def test_threads_close_each_others_files(make, monkeypatch, tmp_path):
    def add(machine):
        return machine.propose("CREATE TABLE IF NOT EXISTS t (v);; INSERT INTO t VALUES (1) RETURNING rowid")

    monkeypatch.setattr(files, "OPEN_MAX", 2)
    machines = [*map(make, range(20))]
    assert not [*tmp_path.iterdir()]
    with ThreadPoolExecutor(4) as pool:
        for number in (1, 2, 3):
            assert [*pool.map(add, machines)] == [[(number,)]] * 20
    assert len(open_in(tmp_path)) <= 3 * (2 + 4)
    for each in machines:
        each.snapshot()  # dropped unread
        each.discard()
    assert open_in(tmp_path) == os.listdir(tmp_path / "sqlite") == []


def test_a_snapshot_is_of_its_moment_whatever_follows(machine, make):
    empty = [*machine.snapshot()]
    machine.propose(FILL)
    state, chunks = machine.state(), machine.snapshot()
    machine.propose("DELETE FROM t")
    machine.sync()
    machine.restore(empty)
    machine.propose("UPDATE t SET v = 'b'")
    (other := make(2)).restore(chunks)
    assert (other.state(), other.applied_index) == (state, 2)
    assert make().ask("SELECT v FROM t") == [("b",)]


def test_a_failed_write_is_no_result_even_if_it_is_caught(machine, make):
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, before[1]))
    try:
        with pytest.raises(sqlite3.OperationalError) as caught:
            machine.propose(catching(FILL))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert is_storage_error(caught.value)
    assert machine.applied_index == make().applied_index == 1


def test_damage_is_no_result_and_does_not_spread(machine, path):
    machine.propose(FILL)
    machine.close()
    path.write_bytes(path.read_bytes()[:-400_000] + b"\xff" * 400_000)
    for call in (
        machine.propose,
        machine.ask,
        lambda _: machine.propose("SELECT 1"),
        lambda _: [*machine.snapshot()],
    ):
        with pytest.raises((sqlite3.DatabaseError, StorageFailed)) as caught:
            call(catching("SELECT * FROM t"))
        assert is_storage_error(caught.value)


def test_damage_is_no_result_of_a_loop_that_writes(machine, path):
    def copy(db):
        for _ in db.execute("SELECT * FROM t NOT INDEXED"):
            db.execute("DELETE FROM t WHERE id = -1")

    machine.propose(FILL)
    machine.close()
    path.write_bytes(path.read_bytes()[:-400_000] + b"\xff" * 400_000)
    with pytest.raises(sqlite3.DatabaseError) as caught:
        machine.propose(copy)
    assert is_storage_error(caught.value)


@pytest.mark.parametrize("at", [47, 68, 4096 + 4], ids=["schema format", "application id", "state row"])
def test_a_damaged_header_is_a_storage_error(machine, make, path, at):
    machine.close()
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    for each in (machine, make()):
        with pytest.raises(StorageFailed):
            each.propose("SELECT 1")


def test_damage_among_the_receipts_stops_the_next_proposal(machine, path):
    machine.close()
    data = path.read_bytes()
    path.write_bytes(data[: 2 * 4096] + bytes(2 * 4096) + data[4 * 4096 :])
    for call in (lambda: machine.find_receipt(b"a"), lambda: machine.propose("SELECT 1")):
        with pytest.raises(sqlite3.DatabaseError, match="malformed"):
            call()


def test_damage_to_uncommitted_pages_is_no_result(machine, path):
    def write(db):
        db.execute(FILL)
        if damages:
            with damages.pop().open("r+b") as file:
                file.seek(200_000)
                file.write(b"\xff" * 400_000)
        return sum(len(v) > 0 for (v,) in db.execute("SELECT v FROM t NOT INDEXED"))

    damages = [Path(f"{path}-wal")]
    assert machine.propose(write) == 1001


def test_a_deleted_file_is_not_taken_for_an_empty_database(machine, path):
    machine.close()
    path.unlink()
    with pytest.raises(StorageFailed, match="deleted"):
        machine.propose("SELECT * FROM t")


def test_an_unreadable_file_can_be_discarded(machine, make, path):
    machine.close()
    path.write_bytes(b"x" * 5000)
    with pytest.raises(sqlite3.DatabaseError):
        (again := make()).propose("SELECT 1")
    again.discard()
    assert make().applied_index == 0


def test_a_foreign_snapshot_replaces_nothing(machine):
    with closing(sqlite3.connect(":memory:")) as db:
        foreign = db.execute("CREATE TABLE t (v)").connection.serialize()
    for chunks in ([foreign], [b"x" * 5000], []):
        with pytest.raises((ValueError, sqlite3.DatabaseError)):
            machine.restore(chunks)
    assert machine.ask("SELECT v FROM t") == [("a",)]


@pytest.mark.parametrize(
    "change", ["UPDATE t SET v = x'61'", "PRAGMA user_version = 1", "ALTER TABLE t ADD w"]
)
def test_a_check_sees_each_change(machine, change):
    before = machine.state()
    machine.propose(change)
    assert machine.state() != before


def test_format_1_opens_and_a_later_one_is_refused(make, path):
    path.parent.mkdir()
    path.write_bytes(lzma.decompress((Path(__file__).parents[1] / "formats/sqlite-1.xz").read_bytes()))
    machine = make()
    assert (machine.applied_index, machine.ask("SELECT v FROM t")) == (3, [("a",)])
    with pytest.raises(Abort, match="must be JSON"):
        unless_aborted(Stored(*cbor2.loads(machine.find_receipt(b"id"))).result_for(b"?"))
    with closing(sqlite3.connect(path)) as db:
        db.executescript("UPDATE multiraft_state SET format = 2")
    with pytest.raises(LaterVersion):
        make().ask("SELECT 1")
