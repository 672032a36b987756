"""Hosts with states of any size and a small log, which leave and return. Time moves only when told."""

from collections import Counter

import attrs

from multiraft import StateMachine
from multiraft.engine.groups.members import predefined
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.raft.trace import RaftRole
from multiraft.messages import PLACED
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import Member
from tests.scheduler.bench_host import Answer, BenchHost
from tests.transport.memory import MemoryNetwork, Pump

BUDGET = 1 << 20
BUSY = 1000
"""A group without state, whose writes make the budget act."""


class InMemory(StateMachine):
    """Counts proposals. Its snapshot is padded to the size that the test has given its group."""

    def __init__(self, site, group):
        self.site, self.group = site, group
        self.last = self.count = 0

    def apply(self, entries):
        self.last, self.count = entries[-1].index, self.count + len(entries)
        return [None] * len(entries)

    def snapshot(self):
        return [b"%d %d " % (self.last, self.count), bytes(self.site.hosts.sizes[self.group])]

    def restore(self, chunks):
        self.last, self.count = map(int, b"".join(chunks).split(b" ", 2)[:2])
        self.site.restored.append(self.group)


class Unmeasured(InMemory):
    """Durable, but only from each `sync` on."""

    snapshot_on_demand = True

    def __init__(self, site, group):
        super().__init__(site, group)
        self.last, self.count = site.drive.get(group, (0, 0))

    @property
    def applied_index(self):
        return self.last

    def sync(self):
        self.site.drive[self.group] = self.last, self.count


class Durable(Unmeasured):
    def estimate_size(self):
        return self.site.hosts.sizes[self.group]


class Blocking(Durable):
    blocking = True


class Site:
    """One host and what outlasts its restarts.

    Attributes:
        restored: The groups whose machines were restored since the host's start had ended, in order.
        is_slow: Its worker for snapshots stands still.
        most_files: The most snapshot files that it has had at once.
    """

    def __init__(self, hosts, number):
        self.hosts, self.number, self.address = hosts, number, f"h{number}:1"
        self.drive, self.restored, self.files = {}, [], None
        self.host, self.epoch, self.is_slow, self.most_files = None, 0, False, 0

    def __getattr__(self, name):
        """What the network calls is the scheduler's."""
        return getattr(self.host.scheduler, name)

    def start(self, protocol=None):
        def connect(hello):
            return self.hosts.network.open(attrs.evolve(hello, newest=protocol or hello.newest), self)

        self.epoch += 1
        self.host = BenchHost(
            self.files,
            lambda group: self.hosts.kind(self, group),
            number=self.number,
            epoch=self.epoch,
            connect=connect,
            **{"max_log_bytes": BUDGET, "segment_bytes": BUDGET // 4, "balance_leaders": False}
            | self.hosts.settings,
        )
        self.files = self.host.files
        self.restored.clear()

    def cut_power(self):
        self.host.wires.close()
        self.host.power_cut()
        self.host = None

    def step(self):
        host = self.host
        host.passes()
        workers = [host.apply_executor, *([] if self.is_slow else [host.snapshot_executor])]
        has_worked = bool(host.writer.jobs) or any(each.jobs for each in workers)
        host.writer.sync()
        for each in workers:
            each.run()
        assert not host.failures
        self.most_files = max(self.most_files, len(self.snapshot_files()))
        return has_worked

    def snapshot_files(self):
        return [path for path in self.files._names if path.startswith("/data/snapshots/")]

    def files_of(self, group):
        return SnapshotFiles(self.files, "/data").files(group)


class Hosts:
    """Three hosts. The first leads all groups, until told otherwise."""

    def __init__(self, kind, sizes, *, first_protocol=None, **settings):
        self.kind, self.sizes, self.settings = kind, {**sizes, BUSY: 0}, settings
        self.pump, self.written = Pump(), Counter()
        self.network = MemoryNetwork(self.pump.schedule)
        self.sites = [Site(self, number) for number in (1, 2, 3)]
        members = predefined([Member(each.number, each.address) for each in self.sites])
        for site in self.sites:
            site.start(first_protocol if site is self.sites[0] else None)
            site.host.registry.create_groups(
                dict.fromkeys(self.sizes, (members, GroupMeta(site.number))), Answer()
            )
        self.lead(self.sites[0])

    def running(self):
        return [each for each in self.sites if each.host is not None]

    def step(self):
        frames = bool(self.pump._due) and self.pump._due[0][0] <= self.pump.now_s
        self.pump.run_for()
        has_worked = any([each.step() for each in self.running()])  # noqa: C419 - all of them
        return frames or has_worked or (bool(self.pump._due) and self.pump._due[0][0] <= self.pump.now_s)

    def tick(self, count=1, until=lambda: False):
        """Returns as soon as `until` holds, which is asked after each step."""
        for _ in range(count):
            self.pump.run_for(0.1)
            for site in self.running():
                site.host.tick()
            while self.step():
                if until():
                    return True
        return until()

    def until(self, condition, ticks=300):
        assert self.tick(ticks, condition)

    def leader(self, group):
        return next(
            (each for each in self.running() if each.groups[group].raft.role is RaftRole.LEADER), None
        )

    def lead(self, site):
        self.tick()
        self.until(lambda: all(map(self.leader, self.sizes)))
        self.tick(2)
        for group in self.sizes:
            if (leader := self.leader(group)) is not site:
                leader.groups[group].raft.transfer_leadership(site.number, PLACED)
                leader.mark_dirty(leader.groups[group])
        self.until(lambda: all(self.leader(group) is site for group in self.sizes))
        self.tick(2)

    def propose(self, group, size=16):
        site = self.leader(group)
        self.written[group] += 1
        return site.host.propose(site.groups[group], bytes(size))[0]

    def write(self, groups, count=1, size=16):
        for _ in range(count):
            answers = [self.propose(group, size) for group in groups]
            while self.step():
                pass
            self.until(lambda answers=answers: all(each.told for each in answers))
            assert [each.error for each in answers] == [None] * len(answers)

    def age(self, budgets):
        """The busy group writes this multiple of the log's budget."""
        self.write([BUSY], int(16 * budgets), BUDGET // 16)

    def is_current(self, site):
        return all(site.groups[group].machine.count == self.written[group] for group in self.sizes)

    def copied(self, site):
        """Once the host has caught up: the groups that it got whole."""
        self.until(lambda: self.is_current(site))
        return [each for each in site.restored if each != BUSY]
