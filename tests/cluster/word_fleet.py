"""Simulated clusters that count words. Unlike in tenant_fleet.py the planner runs, and hosts can be added."""

from types import SimpleNamespace

import trio

from multiraft import Entry, HostConfig, KeyRange, Role, StateMachine
from multiraft.cluster.machine.machines import DIRECTORY, guarded, machines_of
from multiraft.cluster.machine.standing import present
from multiraft.engine.environment import MemoryDeparted
from multiraft.storage.memory import MemoryFiles
from multiraft.testing.simulator.node import NodeProcess
from multiraft.testing.simulator.process import DATA_DIR
from tests.cluster.tenant_fleet import revive
from tests.cluster.test_any_key import Words, place, until


class Shelves(Words):
    """Counts words; each of them is its own key."""

    def check_split(self, request: bytes) -> None:
        if request == b"y":
            raise ValueError("not there")

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        assert right is None or right.key_range is None or right.key_range.start == entry.data
        keys = self.key_range
        assert keys is not None
        given = {word: count for word, count in self.counts.items() if word.encode() not in keys}
        for word in given:
            del self.counts[word]
        if right is not None:
            assert isinstance(right, Shelves)
            assert all(word.encode() in (right.key_range or KeyRange()) for word in given)
            right.counts = given

    def check_merge(self, right: StateMachine) -> None:
        assert self.key_range is not None
        assert right.key_range is not None
        assert self.key_range.end == right.key_range.start

    def merge(self, entry: Entry, right: StateMachine) -> None:
        assert not entry.data
        assert isinstance(right, Shelves)
        self.counts |= right.counts
        right.counts = {}


class WordHost(NodeProcess):
    drive = SimpleNamespace(crash=lambda _: None)

    def _factory(self):
        return machines_of(lambda _: self.fleet.machine(), guarded)


async def start(fleet, count, boundaries=(), machine=Shelves, **settings):
    """Start the hosts, and wait until the directory group has its voters. `settings` are the cluster's."""
    fleet.boundaries, fleet.machine, fleet.hosts = boundaries, machine, []
    first = await add(fleet)
    await first.node.configure(**{"ready_after_s": 0} | settings)
    for _ in range(count - 1):
        await add(fleet)
    if count >= 3:
        await until(lambda: all(len(directory_voters(each)) >= 3 for each in fleet.hosts))
    return [*fleet.hosts]


async def add(fleet, address=None):
    host = WordHost(fleet, len(fleet.hosts) + 1)
    host.wall_clock, host.join = fleet, tuple(each.address for each in fleet.hosts[:1])
    host.address = address or host.address
    host.config = HostConfig(
        data_dir=DATA_DIR, listen=host.address, cluster_id="sim", election_ticks=5, balance_leaders=False
    )
    fleet.hosts.append(host)
    fleet.network.add(host)
    await revive(host)
    return host


def kill(*hosts):
    for host in hosts:
        host.stop(power_lost=False)


def swap_disk(host, disk=None):
    """Kill the host and give it another disk, by default an empty one. Returns the one that it had."""
    kill(host)
    before = host.files, host.departed
    host.files, host.departed = disk or (MemoryFiles(), MemoryDeparted())
    return before


def directory_voters(host):
    return [each.address for each in present(host.node.host.group(DIRECTORY)) if each.role is Role.VOTER]


async def placed(fleet, *target, group=1):
    """Wait until the group is on exactly these hosts, and all running hosts know it."""

    def is_placed():
        running = [each for each in fleet.hosts if each.ready]
        return all(
            (group in each.node.host.groups) == (each.node.reconciler.own.number in target)
            and group in each.node.router.table.groups
            and place(each.node, group) == (target, None)
            for each in running
        )

    await until(is_placed)


async def move(fleet, *target, group=1):
    await next(each for each in fleet.hosts if each.ready).node.move(group, target)
    await placed(fleet, *target, group=group)


async def count(cluster, word, stop, counts, pause_s=0.1):
    """Count a word until `stop` is set. Every write must succeed, and be applied once."""
    while not stop.is_set():
        counts[word] += 1
        assert await cluster.propose(word.encode(), word.encode()) == counts[word]
        await trio.sleep(pause_s)


def spread_over(cluster):
    """How many hosts have replicas, or 0 while some are moving."""
    groups = cluster.status().groups
    return 0 if any(each.waits for each in groups) else len({host for each in groups for host in each.hosts})


async def eventually(condition):
    """`until` for an async condition."""
    with trio.fail_after(60):
        while not await condition():  # noqa: ASYNC110 - nothing sets an event
            await trio.sleep(0.1)
