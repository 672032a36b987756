"""A follower gets entries and snapshots and takes its own, while its disk and workers lag at random."""

from random import Random

import pytest

from multiraft.engine.groups.members import Change, Membership, Step, Verb
from multiraft.messages import ConfChange, EntryKind, MessageType, Run
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import Role
from tests.host.machines import Journal
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.test_apply_paths import Durable
from tests.scheduler.test_promises import promises

TERM, SEEDS, STEPS = 2, 16, 90


class Leader:
    """The committed log of member 2, and the members at each index."""

    def __init__(self, random, members):
        self.runs, self.members, self.data = {}, {1: members}, {}
        for index in range(2, 6 * STEPS):
            run = random.choice([Run.of([b""]), None, *[Run.of([b"%d" % index], origin=2)] * 2])
            if run is None:
                change = Change((Step(Verb.ADD, 10 + index, f"new:{index}", Role.LEARNER),))
                if len(members.present) > 3:
                    change = Change((Step(Verb.REMOVE, members.present[-1]),))
                run = Run.of([change.conf_change().encode()], EntryKind.CONF_CHANGE_V2, origin=2)
                members = members.after(ConfChange.decode(run.payloads[0]), index)
            elif run.origin:
                self.data[index] = run.payloads[0]
            self.runs[index], self.members[index] = run.placed(index, TERM), members

    def check(self, entries, index):
        """`entries` is the state at `index`: a received snapshot, if any, and each proposal since."""
        received = entries[:1] if entries and entries[0][1] == b"x" else []
        start = received[0][0] if received else 0
        assert start <= index
        assert entries == received + [
            (at, self.data[at]) for at in range(start + 1, index + 1) if at in self.data
        ]


class Follower:
    def __init__(self, random, path, kind):
        self.random, self.path, self.kind = random, path, kind
        self.settings = {
            "machine_threads": 1 + (path == "pool"),
            "snapshot_keep_entries": random.choice([0, 0, 3]),
            "snapshot_interval_entries": random.choice([3, 1000]),
            "max_snapshot_files": random.choice([0, 2]),
        }
        self.start(None, ())
        self.leader = Leader(random, self.group.membership)
        self.host.hear(self.group, 2, MessageType.HEARTBEAT, term=TERM, commit=1)
        self.host.settle()

    def start(self, files, kept):
        def make(_):
            machine = Journal() if self.kind == "memory" else Durable(kept)
            machine.blocking, machine.snapshot_on_demand = self.path != "inline", self.kind == "on demand"
            return machine

        self.host, self.asked = BenchHost(files, make, **self.settings), []
        self.group = self.host.scheduler.groups.get(7) or self.host.create(hosts=3)

    def append(self):
        log = self.group.raft.log
        runs = [self.leader.runs[log.last_index + 1 + at] for at in range(self.random.randint(1, 3))]
        place = {"index": log.last_index, "log_term": log.last_term, "commit": runs[-1].last}
        self.host.hear(self.group, 2, MessageType.APP, term=TERM, runs=runs, **place)

    def receive(self):
        index = max(2, self.group.raft.last_index + self.random.randint(-1, 4))
        for _ in range(self.random.randint(1, 2)):
            self.host.receive_snapshot(self.group, index, self.leader.members[index])

    def take(self):
        self.asked.append((self.group.applied, Answer()))
        self.host.scheduler.want_snapshot(self.group, self.asked[-1][1])

    def make_room(self):
        self.host.scheduler.disk_full = "the disk is full"
        self.host.scheduler.shrinker.visit(self.group, self.host.store.place_before(0))
        self.host.scheduler.disk_full = None

    def restart(self):
        promised = max(promises(self.host), default=0)
        self.start(self.host.power_cut(), getattr(self.group.machine, "synced", ()))
        assert self.group.raft.last_index >= promised

    def check(self):
        group = self.group
        assert (group.failed, self.host.failures) == (None, [])
        assert group.log.hard_state.commit <= group.log.last_index()
        if not (group.applying or group.restoring):
            self.leader.check(group.machine.entries, max(group.applied, group.machine_at))
        if group.applied < (installing := group.log.snapshot_point.index):
            assert max(promises(self.host), default=0) < installing, "the reply follows the restore"

    def check_settled(self):
        group, store = self.group, SnapshotFiles(self.host.files, "/data")
        members = self.leader.members[group.applied]
        assert group.applied == group.raft.committed
        assert (group.membership, group.raft.conf_state()) == (members, members.conf_state())
        assert all(answer.value.snapshot.index >= applied for applied, answer in self.asked)
        for file in store.files(7):
            state, members = Journal(), self.leader.members[file.snapshot.index]
            state.restore(store.read(file))
            self.leader.check(state.entries, file.snapshot.index)
            assert Membership.decode(file.snapshot.data) == members
            assert file.snapshot.conf_state == members.conf_state()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "durable", "on demand"])
@pytest.mark.parametrize("path", ["inline", "worker", "pool"])
def test_state_members_and_files_match_the_log_in_any_order_of_events(path, kind):
    for seed in range(SEEDS):
        random = Random(f"{path} {kind} {seed}")
        follower = Follower(random, path, kind)
        weights = [4, 2, 1, 0.3, 0.15, *(random.choice([1, 5]) for _ in range(3))]
        for _ in range(STEPS):
            host = follower.host
            events = [follower.append, follower.receive, follower.take, follower.make_room, follower.restart]
            workers = [host.writer.sync, host.apply_executor.run, host.snapshot_executor.run]
            random.choices(events + workers, weights)[0]()
            if random.random() < 0.7:
                follower.host.passes()
            follower.check()
        follower.host.passes()
        for _ in range(2):
            follower.append()
            follower.host.settle()
            follower.check()
            follower.check_settled()
            follower.restart()
