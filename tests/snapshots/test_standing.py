"""What a start makes of each combination of log, snapshot file and state machine."""

import attrs
import pytest

from multiraft.engine.groups.halves import HALF_INDEX, Split
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.unions import Unite
from multiraft.engine.snapshots.standing import standing_of
from multiraft.errors import MemberForgotten, SnapshotInvalid, StorageFailed
from multiraft.interfaces import SnapshotFile
from multiraft.messages import EntryKind, HardState, Run
from multiraft.storage.memory import MemoryFiles
from tests.scheduler.bench_host import BenchHost
from tests.scheduler.test_apply_paths import Durable, send
from tests.storage.helpers import point, reopen, write

NOW, FORMER = 5, 4
PROPOSAL = Run.of([b"a"], origin=2)
FILE = SnapshotFile("file", 7, NOW, point(6, 2), 1, b"", False)


def standing(applied, file=None, *, sixth=PROPOSAL, compacted=3):
    """The log has entries of term 2 up to 8, and its snapshot point at 6. Generation 4 ended at 6."""
    store, machine = reopen(MemoryFiles()), Durable([(applied, b"")] if applied else ())
    machine.snapshot_on_demand = True
    meta = GroupMeta(1, NOW, former={FORMER: 6}).encode()
    runs = [(sixth if index == 6 else PROPOSAL).placed(index, 2) for index in range(2, 9)]
    write(store, lambda batch: batch.create(7, meta, HardState(), point(1)))
    write(store, lambda batch: batch.append(7, runs))
    write(store, lambda batch: batch.compact(7, point(6, 2), compacted))
    try:
        found = standing_of(store.groups()[7], [] if file is None else [file], machine)
    except (MemberForgotten, SnapshotInvalid, StorageFailed) as error:
        return type(error)
    return found.index, found.restore


@pytest.mark.parametrize(
    ("fields", "restored"),
    [
        ({}, 6),
        ({"snapshot": point(8, 2), "received": True}, 8),
        ({"generation": FORMER}, 6),
        ({"generation": FORMER, "snapshot": point(7, 2)}, None),
        ({"generation": FORMER, "snapshot": point(9, 2)}, None),
        ({"generation": 3}, None),
        ({"snapshot": point(5, 2)}, None),
        ({"snapshot": point(7, 3), "received": True}, None),
        ({"snapshot": point(9, 2), "received": True}, None),
    ],
)
def test_only_a_file_of_this_very_log_is_restored(fields, restored):
    file = attrs.evolve(FILE, **fields)
    assert standing(0, file) == (SnapshotInvalid if restored is None else (restored, True))
    assert standing(8, file) == (8, False)


def test_a_log_that_ends_before_the_state_has_lost_entries():
    assert standing(9) is standing(9, FILE) is StorageFailed
    assert standing(6, attrs.evolve(FILE, snapshot=point(9, 2))) is MemberForgotten


def entry(**change):
    return Run.of([Change(**change).conf_change().encode()], EntryKind.CONF_CHANGE_V2, origin=2)


@pytest.mark.parametrize(
    ("sixth", "reaches_the_machine"),
    [
        (PROPOSAL, True),
        (entry(split=Split(8, 1, b"")), True),
        (entry(merging=Unite(8, 1, 3, 2, None)), True),
        (entry(steps=(Step(Verb.DEMOTE, 3),)), False),
        (Run.of([b""]), False),
    ],
)
def test_a_machine_behind_the_snapshot_point_runs_only_if_the_log_shows_that_it_lacks_nothing(
    sixth, reaches_the_machine
):
    assert standing(5, sixth=sixth) == (SnapshotInvalid if reaches_the_machine else (6, False))
    assert standing(5, FILE, sixth=sixth) == (6, reaches_the_machine)
    assert standing(5, sixth=sixth, compacted=6) is SnapshotInvalid
    assert standing(HALF_INDEX, sixth=sixth) is SnapshotInvalid


class Skipping(Durable):
    snapshot_on_demand = True

    def apply(self, entries):
        super().apply([each for each in entries if each.data != b"skipped"])
        return [None] * len(entries)


@pytest.mark.parametrize("last", [[b"skipped"], Run.of([b""]), entry(steps=(Step(Verb.DEMOTE, 3),))])
@pytest.mark.parametrize("is_full", [False, True])
def test_each_compaction_leaves_the_proof_that_a_durable_machine_lacks_nothing(last, is_full):
    host = BenchHost(machines=lambda _: Skipping(), snapshot_keep_entries=9 * is_full)
    group = host.create(hosts=3)
    for tail in (Run.of([b""]), last):
        send(host, group, [b"a"], tail)
        host.scheduler.make_durable(group)
        host.settle()
    if is_full:
        host.scheduler.disk_full = "the disk is full"
        host.tick(host.config.election_ticks)
        host.settle()
    assert group.log.first_index() > 2
    host = BenchHost(host.power_cut(), lambda _: Skipping(group.machine.synced))
    assert host.scheduler.groups[7].failed is None
