"""When states are captured, on a scheduler moved by hand; and what leaders keep behind them."""

from __future__ import annotations

import random
from collections.abc import Iterable
from unittest.mock import patch

import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.snapshots.budget import FULL_DISK_BYTES
from multiraft.engine.snapshots.tails import HELD_INTERVALS
from multiraft.errors import SnapshotInvalid, StorageFull
from multiraft.messages import EntryKind, MessageType, Run
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import Role
from tests.host.machines import Journal
from tests.scheduler.bench_host import Answer, BenchHost, HeldExecutor
from tests.sim.stage import Stage

TERM = 2


class DurableJournal(Journal):
    """Keeps what it was given, whatever becomes of the host."""

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # read, never set
        return self.entries[-1][0] if self.entries else 0


def test_a_capture_waits_for_a_durable_machine_that_is_ahead_and_for_changes_before_that() -> None:
    """After a restart the log is handed out again from its snapshot, changes and all."""
    journal = DurableJournal()
    before = BenchHost(machines=lambda _: journal)
    group = before.create(7, hosts=3)
    change = Change((Step(Verb.ADD, 4, "h4:1"),)).conf_change().encode()
    log = [
        Run.of([b"a"], first=2, term=TERM, origin=2, sequence=1),
        Run.of([change], EntryKind.CONF_CHANGE_V2, first=3, term=TERM, origin=2, sequence=2),
        Run.of([b"b"], first=4, term=TERM, origin=2, sequence=3),
    ]
    before.hear(group, 2, MessageType.APP, term=TERM, log_term=1, index=1, commit=4, runs=log)
    before.settle()
    assert journal.applied_index == 4

    host = BenchHost(before.power_cut(), machines=lambda _: journal)
    group = host.scheduler.groups[7]
    assert group.applied < group.machine_at == 4
    answer = Answer()
    host.scheduler.want_snapshot(group, answer)
    host.hear(group, 2, MessageType.HEARTBEAT, term=TERM, commit=4)
    host.settle()
    assert not host.failures
    assert answer.error is None
    assert answer.value.snapshot.index == group.applied == 4
    assert 4 in group.members
    assert journal.entries == [(2, b"a"), (4, b"b")], "nothing is applied twice"


def test_a_member_that_lags_hears_what_became_of_its_proposal() -> None:
    """A snapshot in place of the entry would not say that. So the leader keeps all that this member lacks."""
    stage = Stage(snapshot_interval_entries=20, snapshot_keep_entries=0, max_inflight_messages=4)
    leader, late, _ = stage.cast()
    stage.hold((leader, late))
    for _ in range(10):
        stage.write(leader)
    stage.cluster.clients.propose(late, 1)
    for _ in range(50):
        stage.write(leader)
    stage.let_go((leader, late))
    stage.finish_reads()
    assert stage.reads == {"done": 61}
    for _ in range(50):
        stage.write(leader)
    assert stage.group(leader).raft.first_index > 60, "it keeps them for no longer than that"


def test_a_new_member_proposes_nothing_before_it_has_the_state() -> None:
    """Its first snapshot may have the entry in it already."""
    stage = Stage(
        spare_hosts=1, change_every_s=1e9, sync_s=0.02, snapshot_interval_entries=10, snapshot_keep_entries=0
    )
    leader, _, _ = stage.cast()
    (host,) = (each for each in stage.hosts if each not in stage.cluster.founders)
    for _ in range(30):
        stage.write(leader)
    step = Step(Verb.ADD, stage.make(host), host.address, Role.VOTER)
    stage.cluster.members._change(leader, stage.group(leader), [step])
    stage.until(lambda: stage.group(host).raft.leader != 0)
    assert not stage.group(host).members
    stage.cluster.clients.propose(host, 1)
    stage.finish_reads()
    assert stage.reads == {"done": 31}


@pytest.mark.parametrize("fault", ["damaged", "gone"])
def test_another_snapshot_is_taken_where_the_file_cannot_be_sent(fault: str) -> None:
    """A member that lags would be sent the same one for ever."""
    host = BenchHost(snapshot_keep_entries=0)
    group = host.create(hosts=3)
    host.elect(group)
    host.propose(group, b"a", b"b")
    host.settle()
    host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=group.raft.last_index)
    host.settle()
    told = Answer()
    host.scheduler.want_snapshot(group, told)
    host.settle()
    file = told.value
    if fault == "gone":
        host.files.remove(file.path)
    else:
        host.files.damage(file.path, file.file_bytes // 2, b"?")

    def answer() -> None:
        """Member 3 does, to a heartbeat."""
        host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=group.raft.term)
        host.settle()

    answer()
    tried = [each.index for each in host.wires.messages(MessageType.APP) if each.to == 3][-1]
    host.hear(group, 3, MessageType.APP_RESP, term=group.raft.term, index=tried, reject=True)
    host.settle()
    _, _, chunks, done = host.wires.transfers.pop()
    with pytest.raises((SnapshotInvalid, FileNotFoundError)) as caught:
        b"".join(chunks(0))
    done(caught.value)
    for _ in range(3):
        answer()
    _, offer, chunks, _ = host.wires.transfers.pop()
    assert len(b"".join(chunks(0))) == offer.file_bytes


class KeptJournal(DurableJournal):
    snapshot_on_demand = True


@pytest.mark.parametrize("machine", [Journal, KeptJournal])
def test_a_snapshot_needs_room_for_the_state_that_is_made_of_it(machine: type[Journal]) -> None:
    """A machine that keeps its state on the disk would fill that, and its group stop."""
    host = BenchHost(machines=lambda _: machine())
    group = host.create(hosts=3)
    host.files.capacity = 1 << 30
    free, whole = host.files.room("/data")
    host.files.capacity = whole - free + 250  # the file has some 150 bytes
    if machine is Journal:
        host.receive_snapshot(group, 9)
    else:
        with pytest.raises(StorageFull):
            host.receive_snapshot(group, 9)


class Whole(KeptJournal):
    def restore(self, chunks: Iterable[bytes]) -> None:  # noqa: ARG002 - it is never called
        raise AssertionError("it has everything, and that may be much")


def test_a_durable_machine_that_lacks_nothing_is_not_restored_at_a_start() -> None:
    """The snapshot is behind an entry of raft's own, of which the machine knows nothing."""
    journal = Whole()
    before = BenchHost(machines=lambda _: journal)
    group = before.create()
    before.tick(25)
    before.settle()
    before.propose(group, b"a", b"b")
    before.settle()
    group.raft.propose(Run.of([b""]))
    before.scheduler.mark_dirty(group)
    before.settle()
    answer = Answer()
    before.scheduler.want_snapshot(group, answer)
    before.settle()
    assert answer.value.snapshot.index > journal.applied_index

    host = BenchHost(before.power_cut(), machines=lambda _: journal)
    host.tick(25)
    host.settle()
    assert host.propose(host.scheduler.groups[group.id], b"c")[0].told is False
    host.settle()
    assert [data for _, data in journal.entries] == [b"a", b"b", b"c"]


def test_the_log_is_cut_by_what_was_synced_and_not_by_what_was_applied_meanwhile() -> None:
    """The capture is behind a leader's own entry. Without that a machine that lost the next one stops."""
    journal = KeptJournal()
    before = BenchHost(machines=lambda _: journal, snapshot_keep_entries=0, snapshot_interval_entries=3)
    group = before.create(hosts=3)

    def hear(data: bytes, origin: int) -> None:
        last = group.raft.last_index
        run = Run.of([data], first=last + 1, term=TERM, origin=origin, sequence=last)
        fields = {"index": last, "log_term": group.raft.log.term(last), "commit": last + 1}
        before.hear(group, 2, MessageType.APP, term=TERM, runs=[run], **fields)
        for _ in range(3):
            before.passes()
            before.writer.sync()

    for data, origin in ((b"a", 2), (b"b", 2), (b"", 0)):
        hear(data, origin)
    assert before.snapshot_executor.jobs, "the sync is under way"
    hear(b"too late for it", 2)
    before.settle()
    assert group.log.snapshot_point.index == group.applied - 1
    journal.entries.pop()

    host = BenchHost(before.power_cut(), machines=lambda _: journal)
    assert host.scheduler.groups[group.id].failed is None


@pytest.mark.parametrize("machine", [Journal, KeptJournal])
def test_a_full_disk_gets_back_the_tail_behind_a_snapshot_though_a_delete_followed(
    machine: type[Journal],
) -> None:
    """Deletes weigh too little to be worth a snapshot of their own, however many keys they take away."""
    host = BenchHost(machines=lambda _: machine(), snapshot_interval_entries=5)
    group = host.create()
    host.tick(25)
    host.settle()
    host.propose(group, *[bytes(FULL_DISK_BYTES // 2)] * 4)
    host.settle()
    heavy = group.applied
    host.propose(group, b"a delete")
    host.settle()
    assert (group.log.first_index(), group.snapshot_index) == (2, heavy)
    host.scheduler.disk_full = "the disk is full"
    host.tick(host.config.election_ticks)
    host.settle()
    assert group.log.first_index() > heavy


class LargeState(Journal):
    def snapshot(self):
        return [random.Random(0).randbytes(2 << 20)]


@pytest.mark.parametrize(
    ("settings", "taken"), [({}, [1, 1, 1, 1, 2]), ({"snapshot_interval_entries": 9000}, [1, 2, 3, 4, 5])]
)
def test_default_snapshots_wait_for_as_many_bytes_as_the_state_has(settings, taken) -> None:
    host = BenchHost(machines=lambda _: LargeState(), **settings)
    group = host.create(7, hosts=3)
    counts = []
    for index in range(1, 50_000, 10_000):
        run = Run.of([bytes(25)] * 10_000, first=index + 1, term=TERM, origin=2, sequence=index)
        log_term = min(index, TERM)
        host.hear(
            group, 2, MessageType.APP, term=TERM, log_term=log_term, index=index, commit=run.last, runs=[run]
        )
        host.settle()
        counts.append(host.scheduler.statistics().snapshots_taken)
    assert counts == taken


def test_a_transfer_that_a_newer_one_has_replaced_is_not_retried():
    host = BenchHost(snapshot_keep_entries=0)
    group = host.create(hosts=3)
    host.elect(group)
    host.propose(group, b"a", b"b")
    host.settle()
    host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=group.raft.last_index)
    host.settle()
    told = Answer()
    host.scheduler.want_snapshot(group, told)
    host.settle()

    def answer() -> None:
        """Member 3 does, to a heartbeat."""
        host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=group.raft.term)
        host.settle()

    answer()
    tried = [each.index for each in host.wires.messages(MessageType.APP) if each.to == 3][-1]
    host.hear(group, 3, MessageType.APP_RESP, term=group.raft.term, index=tried, reject=True)
    host.settle()
    group.raft.report_snapshot(3, False)  # as after any event that makes Raft probe the member again
    answer()
    replaced, newer = (done for *_, done in host.wires.transfers)
    for done, transfers in (replaced, 2), (newer, 3):
        done(ConnectionError())
        host.settle()
        answer()
        assert len(host.wires.transfers) == transfers


def test_a_transfer_writes_one_file_and_leaves_only_those_that_were_asked_for() -> None:
    host = BenchHost(machines=lambda _: KeptJournal(), snapshot_keep_entries=0)
    group, store = host.create(), SnapshotFiles(host.files, "/data")

    def write() -> None:
        host.propose(group, b"a")
        host.settle()

    write()
    host.scheduler.want_snapshot(group, asked := Answer())
    host.settle()
    for _ in range(3):
        write()
        index = group.applied
        host.scheduler._snapshots.spare.hold(group)  # as a transfer does
        with patch.object(host, "snapshot_executor", HeldExecutor()):  # the real one stands still
            for _ in range(3):
                host.scheduler.want_snapshot(group, None)
                host.settle()
                write()
        host.settle()
        assert [each.snapshot.index for each in store.files(7)] == [index, asked.value.snapshot.index]
        host.scheduler._snapshots.spare.release(group)
        host.settle()
        assert [each.path for each in store.files(7)] == [asked.value.path]


def test_the_log_is_kept_for_a_member_that_lags_behind_its_snapshot():
    stage = Stage(snapshot_interval_entries=10, snapshot_keep_entries=0, max_inflight_messages=2)
    leader, late, _ = stage.cast()
    late.stop(power_lost=False)
    for _ in range(35):
        stage.write(leader)
    late.restart()
    progress = stage.group(leader).raft.progress[stage.group(late).member_id]
    stage.until(lambda: progress.match > 25)
    assert progress.match < stage.group(leader).raft.committed
    stage.hold((leader, late))
    for _ in range(50):
        stage.write(leader)
    assert stage.group(leader).snapshot_index > 70
    assert stage.group(leader).raft.first_index <= stage.group(late).raft.last_index + 1
    for _ in range(10 * HELD_INTERVALS):
        stage.write(leader)
    assert stage.group(leader).raft.first_index > 200, "but the log is not kept for ever"
