"""Procedures of docs/recovery.md for hosts inside a program, with the page's commands, on collected logs."""

import json
import shutil
import threading
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from multiraft import MembershipRejected, MultiraftError, Role, open_host
from multiraft.cluster import ClusterConfig
from multiraft.ranges import open_database
from multiraft.types import DIRECTORY, KeyRange
from tests.api.programs import PATIENCE_S, Accounts, change, members_on, until
from tests.api.test_last_replica import Saved, config
from tests.field import manual
from tests.ranges.hosts import FUNCTIONS, add, pending

pytestmark = [pytest.mark.slow, pytest.mark.release]

LEFT, RIGHT = 1, 2
UNSERVED_S = 2
"""How long a call that cannot succeed is given to show otherwise."""


class Hosts(dict):
    """Running hosts by name. Each keeps its address over restarts."""

    def __init__(self, folder, nursery):
        self.folder, self.nursery, self.addresses, self.stops = folder, nursery, {}, {}

    async def start(self, name, opener, **more):
        async def serve(task_status):
            async with opener(config(self.folder, name, drain_s=0.1, **listen, **more)) as opened:
                task_status.started(opened)
                await stop.wait()
            stopped.set()

        listen = {"listen": self.addresses[name]} if name in self.addresses else {}
        stop, stopped = self.stops[name] = trio.Event(), trio.Event()
        opened = await self.nursery.start(serve)
        self[name] = opened.cluster.host if hasattr(opened, "cluster") else opened
        self.addresses[name] = self[name].address
        return opened

    async def stop(self, name):
        stop, stopped = self.stops.pop(name)
        stop.set()
        await stopped.wait()
        del self[name]

    async def collect(self, write, names=None):
        with trio.fail_after(PATIENCE_S):
            while not all(manual.is_collected(self.folder / name) for name in names or self):
                await write()

    async def create(self, ranges):
        """The same groups on all hosts, with collected logs."""
        members = members_on([*self.values()])
        for host in self.values():
            await host.create_groups(dict.fromkeys(ranges, members), key_ranges=ranges)
        for group in ranges:
            await self["a"].group(group).propose(change(**{"ann" if group == LEFT else "zoe": group}))
        await self.collect(lambda: fill(self["a"].group(LEFT)))
        await self.are_connected()

    async def are_connected(self):
        pairs = permutations(self.values(), 2)
        links = [one._scheduler.questions.link(other.address) for one, other in pairs]
        await until(lambda: all(link.is_heard for link in links))


@asynccontextmanager
async def running(folder):
    async with trio.open_nursery() as nursery:
        hosts = Hosts(folder, nursery)
        with trio.fail_after(3 * PATIENCE_S):
            yield hosts
        for name in reversed([*hosts]):
            await hosts.stop(name)


def of(machine):
    return partial(open_host, machines=machine)


def voters(group):
    return sum(each.role is Role.VOTER for each in group.members.values())


async def fill(group):
    await group.propose(change() + b" " * 16_000)


async def run(command, host, status=0, **words):
    at = SimpleNamespace(http=host.http_address)
    return await trio.to_thread.run_sync(partial(manual.run, command, at, status, **words))


async def is_unserved(call, *arguments):
    with trio.move_on_after(UNSERVED_S), suppress(MultiraftError):
        await call(*arguments)
        return False
    return True


async def lead(host, group_id):
    group = host.group(group_id)
    while group.status().role != "leader":
        with suppress(MultiraftError):
            await group.transfer_leadership(group.member_id)
        await trio.sleep(0.05)


async def rejoin(host, other, group):
    await run("remove GROUP --yes", host, GROUP=group)
    await run("join GROUP --via ADDRESS", host, GROUP=group, ADDRESS=other.address)
    await host.group(group).read_barrier()


async def keys_of_left(host):
    return json.loads(await run("group LEFT --json", host, LEFT=LEFT))["keys"]


HALVES = {LEFT: KeyRange(b"", b"m"), RIGHT: KeyRange(b"m", None)}


class Stopping(Accounts):
    """Fails at the first entry that names the account `stop`."""

    def apply(self, entries):
        if any(b"stop" in entry.data for entry in entries):
            raise ValueError("this replica goes no further")
        return super().apply(entries)


@pytest.mark.parametrize("by_command", [False, True])
async def test_the_replica_of_a_group_that_was_merged_away_is_removed(tmp_path, by_command):
    """Host c has the freeze, and leaves the left group without having applied the merge."""
    async with running(tmp_path) as hosts:
        for name, machine in zip("abc", (Accounts, Accounts, Stopping), strict=True):
            await hosts.start(name, of(lambda _, machine=machine: machine()))
        await hosts.create(HALVES)
        await lead(hosts["a"], LEFT)
        left, member = hosts["a"].group(LEFT), hosts["c"].group(LEFT).member_id
        await left.propose(change(stop=0))
        await until(lambda: hosts["c"].group(LEFT).status().failed)
        while RIGHT in hosts["a"].groups:
            with suppress(MultiraftError):  # an election can make it fail
                await hosts["a"].group(RIGHT).transfer_leadership(1)
                await left.merge(RIGHT)
            await trio.sleep(0.05)
        await until(lambda: hosts["c"].group(RIGHT).status().frozen)
        await hosts["c"].remove_group(LEFT)
        await hosts.stop("c")
        while member in left.members and left.members[member].role is not Role.REMOVED:
            with suppress(MembershipRejected):  # until the leader misses the member
                await left.remove_member(member)
            await trio.sleep(0.05)
        kept = await hosts.start("c", of(lambda _: Accounts()))
        assert [*kept.groups] == [RIGHT]
        assert await is_unserved(kept.group(RIGHT).propose, change(zoe=10))

        assert (await keys_of_left(hosts["a"]))["end"] is None
        assert await left.query("zoe") == 2
        await (run("remove RIGHT --yes", kept, RIGHT=RIGHT) if by_command else kept.remove_group(RIGHT))
        await hosts.stop("c")
        assert not (await hosts.start("c", of(lambda _: Accounts()))).groups
        joined = await hosts["c"].join_group(LEFT, via=hosts["a"].address)
        assert await joined.propose(change(ann=1, zoe=1)) == {"ann": 2, "zoe": 3}


async def test_a_frozen_group_is_forced_after_the_left_group_has_gone_without_its_keys(tmp_path):
    """The left group cannot decide the merge, and continues on another host from a snapshot."""
    async with running(tmp_path) as hosts:
        for name in "abc":
            await hosts.start(name, of(lambda _: Accounts()))
        await hosts.create(HALVES)
        a, b, c = hosts.values()
        file = shutil.copy((await a.group(LEFT).snapshot()).path, tmp_path)
        for host in (b, c):
            await host.remove_group(LEFT)

        async def merge():
            while True:
                await lead(a, RIGHT)
                with suppress(MultiraftError):
                    await a.group(LEFT).merge(RIGHT)
                await trio.sleep(0.05)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(merge)
            await until(lambda: all(host.group(RIGHT).status().frozen for host in (a, b, c)))
            nursery.cancel_scope.cancel()
        await a.remove_group(LEFT)
        d = await hosts.start("d", of(lambda _: Accounts()))
        left = await d.restore_group(LEFT, snapshot=file)
        assert await is_unserved(a.group(RIGHT).query, "zoe")

        assert (await keys_of_left(d))["end"] is not None
        assert await left.query(None) == {"ann": 1}
        await until(lambda: a.group(RIGHT).leader)
        await run("recover force-new GROUP --yes", a, GROUP=RIGHT)
        assert await a.group(RIGHT).propose(change(zoe=1)) == {"zoe": 3}
        for host in (b, c):
            await rejoin(host, a, RIGHT)
            assert await host.group(RIGHT).query(None) == {"zoe": 3}


@pytest.mark.parametrize("returns", [True, False])
async def test_locks_end_when_the_deciding_range_returns_or_is_forced(tmp_path, returns):
    """The left range is on a, c and d, of which only a stays. The directory group keeps a and b."""

    def database(**more):
        return lambda host: open_database(
            ClusterConfig(host=host, machine=Path(host.data_dir).name, **more), FUNCTIONS
        )

    async with running(tmp_path) as hosts:
        db = await hosts.start("a", database(boundaries=[b"m"]))
        await db.cluster.configure(copies=1, paused=True, ready_after_s=0)
        joining = database(join=[hosts["a"].address])
        for name in "bc":
            await hosts.start(name, joining)
        await until(lambda: voters(hosts["a"].group(DIRECTORY)) == 3)
        await hosts.start("d", joining)
        await db.cluster.move(LEFT, [hosts.addresses[name] for name in "acd"])
        await until(lambda: voters(hosts["a"].group(LEFT)) == 3)
        await db.batch([(add, b"a", 10), (add, b"z", 10)])
        await hosts.collect(lambda: db.put(b"filling", bytes(16_000)), "acd")
        await until(lambda: not any(each.locks for each in pending(db)))
        await hosts.stop("d")
        for group in (DIRECTORY, LEFT):
            await lead(hosts["a"], group)
        left = hosts["a"].group(LEFT)
        member = hosts["c"].group(LEFT).member_id
        hosts.stops["c"][0].set()
        await until(lambda: not left.hears(member))  # it still leads, for up to an election timeout
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.batch, [(add, b"a", -1), (add, b"z", 1)])
            await until(lambda: any(each.locks for each in pending(db)))
            await until(lambda: left.status().last_index > left.status().commit)
            nursery.cancel_scope.cancel()
        await hosts.stop("c")
        await db.put(b"y", b"its range has a leader")
        assert await is_unserved(db.call, add, b"z", 0)

        if returns:
            await hosts.start("c", joining)
        else:
            await until(lambda: not hosts["a"].group(LEFT).leader)
            await run("recover force-new GROUP --yes", hosts["a"], GROUP=LEFT)
        await until(lambda: hosts["a"].group(LEFT).leader)
        assert [await db.call(add, key, 0) for key in (b"z", b"a")] in ([10, 10], [11, 9])
        await until(lambda: not any(each.locks for each in pending(db)))


class Compared(Accounts):
    def canonical_state(self):
        return [(name.encode(), b"%d" % balance) for name, balance in sorted(self.balances.items())]


class Erratic(Compared):
    """Its state has an extra row whenever `strays` says so."""

    def __init__(self, strays):
        super().__init__()
        self.strays = iter(strays)

    def canonical_state(self):
        return [*super().canonical_state(), *[(b"stray", b"")] * next(self.strays, 0)]


async def test_a_check_passes_once_the_state_machine_is_deterministic(tmp_path):
    # Each comparison after the first captures the state twice.
    strays = {"a": [1], "b": [0, 1, 1], "c": [0, 0, 0, 1, 1]}
    async with running(tmp_path) as hosts:
        for name in strays:
            await hosts.start(name, of(lambda _, name=name: Erratic(strays[name])))
        await hosts.create({LEFT: KeyRange()})
        members = dict(hosts["a"].group(LEFT).members)
        assert "other replicas differed each time" in await run("check", hosts["a"], status=1)
        assert hosts["a"].group(LEFT).members == members
        assert not [*tmp_path.glob("*/diverged/**/*.snap")]

        for name in strays:
            await hosts.stop(name)
        for name in strays:
            await hosts.start(name, of(lambda _: Compared()))
        await hosts.are_connected()
        for host in hosts.values():
            await until(lambda host=host: host.group(LEFT).leader)
            assert await host.group(LEFT).query("ann") == 1
        assert "1 consistent" in await run("check", hosts["a"])
        assert hosts["a"].group(LEFT).members == members


async def test_a_replica_that_a_check_has_removed_is_rebuilt_by_hand(tmp_path):
    async with running(tmp_path) as hosts:
        for name in "abc":
            await hosts.start(name, of(lambda _: Compared()))
        await hosts.create({LEFT: KeyRange()})
        a, _, c = hosts.values()
        await lead(a, LEFT)
        await c.group(LEFT).read_barrier()
        c.group(LEFT).machine.balances["ann"] = 99
        assert f"removed on {c.address}" in await run("check", a, status=1)

        await rejoin(c, a, LEFT)
        assert await c.group(LEFT).query("ann") == 1
        await hosts.are_connected()
        assert "1 consistent" in await run("check", a)
        (export,) = (tmp_path / "c" / "diverged").rglob("*.snap")
        assert await (await c.restore_group(9, snapshot=str(export))).query("ann") == 99


async def test_only_the_new_group_is_forced_when_both_wait_after_a_split(tmp_path):
    """Host b leads, and is lost before it has made the new group. Host c needs a snapshot."""
    lost = threading.Event()

    class Lost(Saved):
        blocking = True

        def split(self, _entry, _right):
            lost.wait(PATIENCE_S)
            raise ValueError("this replica goes no further")

    class Lagging(Stopping, Saved):
        pass

    def saved(machine, name):
        return of(lambda group: machine(tmp_path / f"{name}-{group}.json"))

    async with running(tmp_path) as hosts:
        for name, machine in zip("abc", (Saved, Lost, Lagging), strict=True):
            await hosts.start(name, saved(machine, name))
        await hosts.create({LEFT: KeyRange()})
        a, b, c = hosts.values()
        left = a.group(LEFT)
        await left.propose(change(zoe=2, stop=0))
        await until(lambda: c.group(LEFT).status().failed)
        behind = left.status().last_index
        while left.status().first_index <= behind + 1:
            await fill(left)
        async with trio.open_nursery() as nursery:

            async def split():
                while True:
                    await lead(b, LEFT)
                    with suppress(MultiraftError):  # until the leader misses the lagging member
                        await b.group(LEFT).split(b"m", at=b"m")
                    await trio.sleep(0.05)

            nursery.start_soon(split)
            await until(lambda: len(a.groups) == 2)
            nursery.cancel_scope.cancel()
        lost.set()
        (new,) = set(a.groups) - {LEFT}
        for name in "bc":
            await hosts.stop(name)
        c = await hosts.start("c", saved(Saved, "c"))
        await until(lambda: c.group(LEFT).leader and c.group(LEFT).leader.id == left.member_id)
        generation = left.status().generation
        assert await is_unserved(left.propose, change())
        assert await is_unserved(a.group(new).propose, change())

        await run("recover force-new GROUP --yes", a, GROUP=new)
        assert await a.group(new).propose(change(zoe=1)) == {"zoe": 3}
        await until(lambda: c.group(LEFT).status().applied > behind)
        assert await left.propose(change(ann=1)) == {"ann": 2}
        assert await c.group(LEFT).query(None) == {"ann": 2}
        assert left.status().generation == generation
