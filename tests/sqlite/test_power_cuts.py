"""What a `SqliteMachine` or a dump has promised survives a power cut. Each of their syncs has a test here."""

from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import pytest

from multiraft.sqlite.transfer import write_dump
from multiraft.storage.files import OsFiles
from multiraft.storage.snapshots import SnapshotFiles
from tests.sqlite.machines import Direct
from tests.sqlite.power import Disk
from tests.sqlite.test_files import FILL
from tests.storage.helpers import point

CREATE = "CREATE TABLE t (v);; INSERT INTO t VALUES ('first')"
INSERT = "INSERT INTO t VALUES ('later')"
EMPTY = (0, None)


@pytest.fixture
def root(tmp_path):
    (made := tmp_path.resolve() / "disk").mkdir()
    return made


@pytest.fixture
def disk(root):
    with Disk(root).watching() as watched:
        yield watched


@pytest.fixture
def live(root, disk):  # noqa: ARG001 - it must watch from the start
    with closing(Direct(1, root)) as machine:
        yield machine


@pytest.fixture
def other(machine):
    """A machine on another disk, which is further than `live` gets."""
    for number in range(5):
        machine.propose(f"INSERT INTO t (v) VALUES ({number})")
    return machine


def standing(machine):
    return (machine.applied_index, machine.state()) if machine.applied_index else EMPTY


def standing_in(folder):
    with closing(Direct(1, folder)) as machine:
        return standing(machine)


@pytest.mark.parametrize("meanwhile", ["nothing", "a snapshot", "a check", "a checkpoint", "closing"])
def test_all_that_was_applied_before_a_sync_survives(live, disk, tmp_path, meanwhile):
    live.propose(CREATE)
    live.sync()
    assert standing_in(disk.cut(tmp_path / "first")) == standing(live)
    with ExitStack() as reading:
        if meanwhile in ("a snapshot", "a check"):
            reading.enter_context(
                closing(live.snapshot() if meanwhile == "a snapshot" else live.canonical_state())
            )
        if meanwhile == "a checkpoint":
            live.propose(FILL)
            live.propose(FILL)
        live.propose(INSERT)
        if meanwhile == "closing":  # as when another database needs its descriptors
            live.close()
        live.sync()
        assert standing_in(disk.cut(tmp_path / "second")) == standing(live)


def test_an_entry_is_not_synced_by_itself(live, disk, tmp_path):
    live.propose(CREATE)
    live.sync()
    synced = standing(live)
    live.propose(INSERT)
    assert standing_in(disk.cut(tmp_path / "cut")) == synced


@pytest.mark.parametrize("is_new", [False, True])
def test_a_restore_survives_without_a_sync(live, other, disk, tmp_path, is_new):
    if not is_new:
        live.propose(CREATE)
        live.sync()
    live.restore(other.snapshot())
    assert standing_in(disk.cut(tmp_path / "cut")) == standing(other)


def test_a_discarded_database_does_not_come_back(live, disk, tmp_path):
    live.propose(CREATE)
    live.sync()
    live.discard()
    assert [*disk.cut(tmp_path / "cut").glob("sqlite/*")] == []


@pytest.mark.parametrize("call", ["restore", "discard"])
def test_a_power_cut_during_the_call_leaves_the_old_database_the_new_one_or_none(
    live, other, disk, root, tmp_path, call
):
    live.propose(CREATE)
    live.close()  # so that the database file has an older state than its WAL will
    with closing(live.snapshot()):  # its reader keeps the WAL from being emptied and deleted
        live.propose(INSERT)
        live.sync()
        old, left, numbers = standing(live), [], count()
        disk.before_sync = lambda: left.extend(disk.cuts(root / "sqlite"))
        live.restore(other.snapshot()) if call == "restore" else live.discard()
        disk.before_sync = lambda: None
    found = set()
    for files in left:
        (folder := tmp_path / f"cut{next(numbers)}" / "sqlite").mkdir(parents=True)
        for name, data in files.items():
            (folder / name).write_bytes(data)
        found.add(standing_in(folder.parent))
    assert found == {old, EMPTY, standing(live)}


def test_a_dump_replaces_the_last_one_durably_and_at_once(other, disk, root, tmp_path):
    def dump():
        file = SnapshotFiles(OsFiles(), str(tmp_path)).write(1, 0, point(9), other.snapshot())
        write_dump(Path(file.path).rename(scratch / "snapshot"), root / "dump")
        for each in scratch.iterdir():
            each.unlink()
        return (root / "dump").read_bytes()

    (scratch := root / "scratch").mkdir()
    old, left = dump(), []
    other.propose("DELETE FROM t WHERE id > 1")
    disk.before_sync = lambda: left.extend(disk.cuts(root))
    new = dump()
    assert [files["dump"] for files in disk.cuts(root)] == [new]
    assert {files["dump"] for files in left} == {old, new}
