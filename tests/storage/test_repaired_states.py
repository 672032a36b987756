"""Repairs of logs that hold states. Such a state has no other copy, so a repair must keep or save it."""

import random

import pytest

from multiraft.interfaces import LoggedState
from multiraft.messages import HardState
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.segment import segment_name
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import RecoveryMode
from tests.storage.helpers import DATA, WAL, created, killed_at_each_operation, point, reopen, run_of, write
from tests.storage.test_salvage import contents
from tests.storage.test_states import state_of

DAMAGED, WHOLE = 1, 2


def state(group, index):
    return LoggedState(10 + group, [b"state %d of group %d" % (index, group), bytes([index]) * 50])


def log_state(store, group, index, cut=None):
    write(store, lambda b: b.compact(group, point(index), index if cut is None else cut, state(group, index)))


def damaged_log(before=lambda _: None, hit=None, behind=lambda _: None):
    """Two groups with six entries. The batch of `hit` is damaged, and all of `WHOLE` is written behind it."""
    store = reopen(files := MemoryFiles(), segment_bytes=1 << 16)
    entries = [run_of(1, [b"entry %d" % index for index in range(1, 7)])]
    created(store, DAMAGED)
    created(store, WHOLE)
    write(store, lambda b: b.append(DAMAGED, entries))
    before(store)
    offset = 64 + store.statistics().bytes_written
    (hit or (lambda _: write(store, lambda b: b.hard_state(DAMAGED, HardState(2, 1, 6)))))(store)
    write(store, lambda b: b.meta(WHOLE, b"meta"))
    write(store, lambda b: b.hard_state(WHOLE, HardState(1, 0, 6)))
    write(store, lambda b: b.append(WHOLE, entries))
    log_state(store, WHOLE, 3, cut=1)
    behind(store)
    store.close()
    files.damage(f"{WAL}/{segment_name(1)}", offset + 40, b"\xff\xff")
    return files


def repair(files):
    reopen(files, recovery=RecoveryMode.SALVAGE).close()


def saved(files):
    store = SnapshotFiles(files, f"{DATA}/salvaged")
    return {
        (group, file.snapshot.index): LoggedState(file.generation, [*store.read(file)])
        for group in store.groups()
        for file in store.files(group)
    }


def at(index, cut=None):
    return lambda store: log_state(store, DAMAGED, index, cut)


@pytest.mark.parametrize(
    ("batches", "newest"),
    [
        ({"before": at(2)}, 2),
        ({"before": at(2), "behind": at(4)}, 4),
        ({"before": at(2), "hit": at(4)}, 2),
        ({"before": lambda store: [at(2)(store), at(4, cut=2)(store)]}, 4),
        ({"hit": at(2), "behind": lambda store: [at(4)(store), at(5)(store)]}, 5),
        ({"hit": at(2)}, None),
    ],
)
def test_the_newest_state_that_can_be_read_of_a_damaged_group_is_saved(batches, newest):
    repair(files := damaged_log(**batches))
    files.crash(lambda _: 0)
    assert saved(files) == ({} if newest is None else {(DAMAGED, newest): state(DAMAGED, newest)})


def test_a_later_group_with_the_same_id_is_not_given_the_state_of_a_removed_one():
    def replace(store):
        at(2)(store)
        write(store, lambda b: b.remove(DAMAGED))
        created(store, DAMAGED)

    repair(files := damaged_log(before=replace))
    assert saved(files) == {}


@pytest.mark.parametrize(
    ("later", "first_index", "kept"),
    [
        (lambda _: None, 2, 3),
        (lambda store: write(store, lambda b: b.compact(WHOLE, point(3), 3)), 4, 3),
        (lambda store: log_state(store, WHOLE, 5, cut=2), 3, 5),
        (lambda store: write(store, lambda b: b.compact(WHOLE, point(5), 4)), 5, None),
    ],
    ids=["with a tail", "cut further", "replaced by a state", "replaced by a file"],
)
def test_a_whole_group_keeps_its_tail_and_the_state_of_its_snapshot_point(later, first_index, kept):
    repair(files := damaged_log(behind=later))
    files.crash(lambda _: 0)
    store = reopen(files)
    log = store.groups()[WHOLE]
    assert (log.first_index(), log.last_index()) == (first_index, 6)
    assert state_of(store, files, WHOLE) == (kept and (kept, state(WHOLE, kept)))


@pytest.mark.parametrize("power_cut", [None, 1, 2, 3])
def test_a_repair_that_is_interrupted_anywhere_loses_no_state_and_no_backup(power_cut):
    """`power_cut`: the seed of one that follows the kill."""
    damaged = damaged_log(before=at(2))
    for number, files in enumerate(killed_at_each_operation(damaged, repair)):
        if power_cut:
            files.crash(random.Random(1000 * power_cut + number).randrange)
        repair(files)
        files.crash(lambda _: 0)
        assert saved(files) == {(DAMAGED, 2): state(DAMAGED, 2)}, number
        assert contents(files, f"{WAL}/backup-1") == contents(damaged), number
        assert state_of(reopen(files), files, WHOLE) == (3, state(WHOLE, 3)), number
