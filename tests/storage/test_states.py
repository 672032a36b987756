"""Small snapshots in the log: they last as long as their snapshot point, and a repair saves them."""

import lzma
from pathlib import Path

import pytest

from multiraft.errors import CorruptRecord
from multiraft.interfaces import LoggedState
from multiraft.messages import HardState
from multiraft.storage.format import unpack_segment_header
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.segment import segment_name
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import RecoveryMode
from tests.storage.helpers import DATA, WAL, created, point, reopen, run_of, write
from tests.storage.test_collector import fill, segments, settle
from tests.storage.test_salvage import two_groups

STATE = LoggedState(7, [b"first", b"second"])


def with_state(files):
    store = reopen(files)
    created(store, 1)
    fill(store, 1, 1, 5, 10)
    write(store, lambda b: b.compact(1, point(4), 2, STATE))
    return store


def state_of(store, files, group=1):
    file = store.groups()[group].state_file()
    return file and (
        file.snapshot.index,
        LoggedState(file.generation, [*SnapshotFiles(files, DATA).read(file)]),
    )


def test_it_survives_a_further_cut_the_collector_and_a_power_cut():
    store = with_state(files := MemoryFiles())
    write(store, lambda b: b.compact(1, point(4), 4))
    created(store, 2)
    fill(store, 2, 1, 100)
    write(store, lambda b: b.compact(2, point(100), 100))
    settle(store)
    assert segments(files)[0] != segment_name(1)
    assert state_of(store, files) == (4, STATE)
    live = store.statistics().live_bytes
    files.crash(lambda _: 0)
    store = reopen(files)
    assert state_of(store, files) == (4, STATE)
    assert (store.groups()[1].first_index(), store.statistics().live_bytes) == (5, live)


@pytest.mark.parametrize("later", [lambda b: b.compact(1, point(5), 5), lambda b: b.snapshot(1, point(9))])
def test_it_goes_with_its_snapshot_point(later):
    store = with_state(files := MemoryFiles())
    write(store, later)
    assert state_of(store, files) is None
    write(store, lambda b: b.remove(1))
    assert store.statistics().live_bytes == 0


def test_damage_is_found_when_it_is_read_back():
    store = with_state(files := MemoryFiles())
    path = f"{WAL}/{segment_name(1)}"
    files.damage(path, files.open(path).read(0, 4096).index(b"second"), b"x")
    with pytest.raises(CorruptRecord, match="checksum mismatch"):
        store.groups()[1].state_file()


def test_a_repair_keeps_the_state_of_a_whole_group_and_saves_that_of_a_damaged_one():
    def last(store):
        write(store, lambda b: b.compact(1, point(2), 2, STATE))
        write(store, lambda b: b.meta(2, b"meta"))
        write(store, lambda b: b.hard_state(2, HardState(1, 0, 1)))
        write(store, lambda b: b.append(2, [run_of(1, [b"x"])]))
        write(store, lambda b: b.compact(2, point(1), 1, STATE))

    files, _ = two_groups(last=last)
    store = reopen(files, recovery=RecoveryMode.SALVAGE)
    assert store.repaired.whole == (2,)
    assert state_of(store, files, 2) == (1, STATE)
    assert store.repaired.saved == f"{DATA}/salvaged/snapshots"
    snapshots = SnapshotFiles(files, f"{DATA}/salvaged")
    assert snapshots.groups() == [1]
    (file,) = snapshots.files(1)
    assert (file.snapshot.index, LoggedState(file.generation, [*snapshots.read(file)])) == (2, STATE)


def test_a_segment_of_format_2_is_read():
    """`with_state` wrote it."""
    data = lzma.decompress((Path(__file__).parents[1] / "formats" / "wal-2.xz").read_bytes())
    assert unpack_segment_header(data).version == 2
    files = MemoryFiles()
    files.make_folder(WAL)
    files.open(f"{WAL}/{segment_name(1)}", create=True).write(0, data)
    store = reopen(files)
    assert state_of(store, files) == (4, STATE)
    assert (store.groups()[1].first_index(), store.groups()[1].last_index()) == (3, 5)
