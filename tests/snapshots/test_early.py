"""Early snapshots bound the replay of slow machines, and leave the log as it is."""

import pytest

from multiraft import StateMachine
from multiraft.engine.snapshots.take import REPLAY_S
from tests.host.test_recovery import force
from tests.scheduler.bench_host import Answer, BenchHost


class Count(StateMachine):
    def __init__(self, lab):
        self.lab, self.blocking, self.count, self.fed = lab, lab.blocking, 0, 0

    def apply(self, entries):
        self.lab.host.time += self.lab.entry_s * len(entries)
        self.count += len(entries)
        self.fed += len(entries)
        return [None] * len(entries)

    def snapshot(self):
        return [b"%d" % self.count + b" " * (self.count * self.lab.entry_bytes)]

    def restore(self, chunks):
        self.count = int(b"".join(chunks).rstrip())


class NoSnapshot(Count):
    snapshot = StateMachine.snapshot


class NoRestore(Count):
    restore = StateMachine.restore


class Durable(Count):
    def apply(self, entries):
        self.applied_index = entries[-1].index
        return super().apply(entries)


class Lab:
    def __init__(self, groups=1, *, kind=Count, entry_s=0.001, entry_bytes=0, blocking=False, **settings):
        self.kind, self.entry_s, self.entry_bytes = kind, entry_s, entry_bytes
        self.blocking, self.settings = blocking, settings
        self.start(None)
        for id_ in range(1, groups + 1):
            self.host.create(id_)

    def start(self, files):
        self.host = BenchHost(files, lambda _: self.kind(self), **self.settings)
        self.groups = self.host.scheduler.groups
        self.host.settle()

    def write(self, entries):
        for _ in range(0, entries, 100):
            for group in self.groups.values():
                self.host.propose(group, *[b"x"] * min(entries, 100))
            self.host.settle()

    def rest(self):
        for _ in range(2 * self.host.config.election_ticks):
            self.host.tick()
            self.host.settle()

    def files(self):
        return [file.snapshot.index for file in self.host.scheduler._snapshots.store.files(1)]

    def snapshot(self):
        answer = Answer()
        self.host.scheduler.want_snapshot(self.groups[1], answer)
        self.host.settle()
        return answer.value.snapshot.index


@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize(("groups", "entries"), [(1, 9000), (12, 1500)])
def test_a_killed_host_replays_for_a_short_time_and_has_its_whole_log(groups, entries, blocking):
    lab = Lab(groups, blocking=blocking)
    lab.write(entries)
    lab.rest()
    assert len(lab.files()) == 1, "each replaces the last one"
    lab.start(lab.host.power_cut())
    lab.rest()
    assert [group.machine.count for group in lab.groups.values()] == [entries] * groups
    assert sum(group.machine.fed for group in lab.groups.values()) * lab.entry_s <= REPLAY_S
    assert {group.raft.first_index for group in lab.groups.values()} == {2}


@pytest.mark.parametrize("entry_bytes", [0, 100])
def test_the_log_is_cut_where_it_is_for_a_quick_machine(entry_bytes):
    def first_indexes(entry_s):
        lab = Lab(entry_s=entry_s, entry_bytes=entry_bytes)
        for _ in range(9):
            lab.write(5000)
            yield round(lab.groups[1].raft.first_index, -3)

    quick = [*first_indexes(0)]
    assert [*first_indexes(0.001)] == quick
    assert len({*quick}) > 2


@pytest.mark.parametrize(
    "options",
    [
        {"entry_s": 0.00009, "groups": 6},
        {"kind": NoSnapshot},
        {"kind": NoRestore},
        {"kind": Durable},
        {"snapshot_interval_entries": 10**9},
        {"snapshot_interval_bytes": 1 << 40},
        {"max_snapshot_files": 0},
    ],
    ids=["quick", "no snapshot", "no restore", "durable", "entries", "bytes", "files"],
)
def test_who_gets_none(options):
    lab = Lab(**options)
    lab.write(8000)
    lab.rest()
    assert (lab.files(), lab.groups[1].failed) == ([], None)


def test_a_large_state_is_not_written_to_save_a_few_seconds():
    lab = Lab(entry_bytes=300_000)
    lab.write(100)
    asked = lab.snapshot()
    lab.write(5000)
    lab.rest()
    assert lab.files() == [asked]


def test_a_file_that_a_program_asked_for_stays():
    lab = Lab(entry_s=REPLAY_S + 1)
    lab.write(1)
    asked = lab.snapshot()
    for _ in range(8):
        lab.write(1)
        lab.rest()
    assert lab.files() == [lab.groups[1].applied, asked]


def test_a_regular_snapshot_at_the_index_of_an_early_one_cuts_the_log():
    lab = Lab(entry_s=REPLAY_S + 1, snapshot_keep_entries=0)
    lab.write(1)
    lab.rest()
    group = lab.groups[1]
    assert (lab.files(), group.raft.first_index) == ([group.applied], 2)
    assert lab.snapshot() == group.snapshot_index == group.raft.first_index - 1 == group.applied


class SnapshotFails(Count):
    def snapshot(self):
        raise NotImplementedError


class SyncFails(Count):
    def sync(self):
        raise OSError


class WritingFails(Count):
    def snapshot(self):
        return (1 / 0 for _ in "x")


@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize("kind", [SnapshotFails, SyncFails, WritingFails])
def test_one_that_cannot_be_taken_is_a_warning_and_the_entries_of_its_piece_count(kind, blocking):
    lab = Lab(kind=kind, entry_s=1, blocking=blocking)
    host, group, snapshots = lab.host, lab.groups[1], lab.host.scheduler._snapshots
    answers = []
    for _ in range(10):
        answers += host.propose(group, b"x")
        host.passes()
        host.writer.sync()
        snapshots.shorten_replay()
        host.settle()
    assert (group.failed, group.machine.count, group.applied) == (None, 10, group.raft.last_index)
    assert all(each.told and each.error is None for each in answers)
    assert any("no more early snapshots" in each for each in host.scheduler.guard.warnings(1))
    lab.write(5)
    snapshots.shorten_replay()
    assert not snapshots.busy


class RestoreFails(Count):
    def restore(self, chunks):
        super().restore(chunks)
        if self.count > 1:
            raise NotImplementedError


@pytest.mark.parametrize("how", ["restart", "force"])
@pytest.mark.parametrize("has_older", [False, True])
def test_one_that_cannot_be_restored_gives_way_to_the_older_file_or_the_log(has_older, how):
    lab = Lab(kind=RestoreFails, entry_s=1, snapshot_keep_entries=0)
    lab.write(1)
    if has_older:
        lab.snapshot()
    lab.write(9)
    lab.rest()
    assert lab.files()[0] > lab.groups[1].snapshot_index + 1
    lab.entry_s = 0
    if how == "restart":
        lab.start(lab.host.power_cut())
    else:
        force(lab.host, lab.groups[1])
    lab.rest()
    group = lab.groups[1]
    assert (group.failed, group.machine.count, group.machine.fed) == (None, 10, 10 - has_older)
    assert any("the log is replayed" in each for each in lab.host.scheduler.guard.warnings(1))


def test_a_machine_that_failed_to_restore_does_not_get_the_log_on_top():
    lab = Lab(kind=RestoreFails, entry_s=1)
    lab.write(10)
    lab.rest()
    only = RestoreFails(lab)
    lab.kind = lambda _: only
    lab.start(lab.host.power_cut())
    lab.rest()
    assert "no new object" in str(lab.groups[1].failed)
    assert only.fed == 0
