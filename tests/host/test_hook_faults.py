"""Every hook of a state machine, and its factory, through three faults. Only its own group may suffer."""

import asyncio
import errno
import threading
import time
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from multiraft import KeyRange, Role, StateMachine, StateMachineFailed, open_host
from multiraft.cluster import ClusterConfig, open_cluster
from tests.api.programs import host_config, until

SLOW_S = 0.1
SETTINGS = {"tick_interval_s": 0.02}
CAUSE = "the volume is read-only"
STOPS, WARNS, CALLER = "stops the group", "warns", "goes to the caller"


class Fault:
    """Strikes one hook of the groups that `hits`."""

    def __init__(self, hook, kind):
        self.hook, self.kind, self.count = hook, kind, 0
        self.hits, self.over, self.thread = lambda _: False, threading.Event(), threading.current_thread()

    def strike(self, machine, hook):
        if hook != self.hook or not self.hits(machine) or self.over.is_set():
            return
        self.count += 1
        if self.kind == "slow" and threading.current_thread() is self.thread:
            time.sleep(2 * SLOW_S)
        elif self.kind == "slow":
            assert self.over.wait(90)
        elif self.kind == "always":
            raise OSError(errno.EROFS, CAUSE)
        elif self.count == 1:
            raise asyncio.CancelledError(CAUSE)  # not even an `Exception`


class Hooked(StateMachine):
    snapshot_on_demand, index, keys = True, 0, None

    def __init__(self, fault, blocking, group):
        self.fault, self.blocking, self.group = fault, blocking, group
        self.strike("factory")

    def strike(self, hook, result=None):
        self.fault.strike(self, hook)
        return result

    def apply(self, entries):
        self.strike("apply")
        self.index = entries[-1].index
        return [b"done"] * len(entries)

    def snapshot(self):
        return self.strike("snapshot", (self.strike("chunks", b".") for _ in range(2)))

    def restore(self, chunks):
        self.strike("restore", [*chunks])

    def estimate_size(self):
        return self.strike("estimate_size", 1 << 40)

    def canonical_state(self):
        return self.strike("canonical_state", [b"."])

    @property
    def applied_index(self):
        return self.strike("applied_index", self.index)

    @property
    def key_range(self):
        return self.keys

    @key_range.setter
    def key_range(self, keys):
        self.keys = self.strike("key_range", keys)


NAMES = {name for name in vars(StateMachine) if not name.startswith("_")}
NAMES -= {"blocking", "shares_store", "snapshot_on_demand", "syncs_any_time", "canonical_version"}
NAMES -= {"library_version", "find_keyed_receipt", "multiraft_hooks"}  # opt-in, and only for clusters
for name in NAMES - vars(Hooked).keys():
    setattr(Hooked, name, lambda self, *_, name=name: self.strike(name))


class OneHost:
    """Group 1 is the victim, and group 2 its right neighbour."""

    @asynccontextmanager
    async def opened(self, folder, machines, threads):
        config = host_config(folder, "a", snapshot_interval_entries=4, machine_threads=threads, **SETTINGS)
        async with open_host(config, machines) as self.host:
            self.group, self.other = await self.host.create_group(1), await self.host.create_group(2)
            await self.group.set_key_range(KeyRange(b"a", b"m"))
            await self.other.set_key_range(KeyRange(b"m", b"x"))
            self.bystander = await self.host.create_group(3)
            await self.group.propose(b"x")
            await self.other.propose(b"x")
            self.victim, self.folder, self.machines = 1, folder, machines
            yield

    def hits(self, machine):
        return machine.group == self.victim

    async def others_work(self):
        assert await self.bystander.propose(b"x") == b"done"
        await self.bystander.query(None)
        await self.bystander.snapshot()
        assert await (await self.host.create_group(9)).propose(b"x") == b"done"
        await self.host.remove_group(9)

    async def create(self):
        self.victim = 5
        await self.host.create_group(5)

    async def restore(self):
        self.victim = 5
        async with open_host(host_config(self.folder, "donor", **SETTINGS), self.machines) as donor:
            await (await donor.create_group(5)).propose(b"x")
            with suppress(StateMachineFailed):
                await self.host.join_group(5, donor.address, role=Role.LEARNER)
            await trio.sleep_forever()

    async def write(self):
        for _ in range(5):
            await self.group.propose(b"x")

    async def snapshot(self):
        await self.group.propose(b"x")
        await self.group.snapshot()

    async def on_full_disk(self):
        self.host._scheduler.disk_full = "the disk is full"
        try:
            self.host._scheduler.admit(self.group, [b"x"])
        finally:
            self.host._scheduler.disk_full = None


class TwoHosts:
    """A cluster with one replica of each range. The range from `a` is the victim."""

    @asynccontextmanager
    async def opened(self, folder, machines, threads):
        def config(name, **more):
            host = host_config(folder, name, machine_threads=threads, **SETTINGS)
            return ClusterConfig(host=host, ranges="explicit", **more)

        async with open_cluster(config("a"), machines) as self.cluster:
            self.host = self.cluster.host
            await self.cluster.configure(copies=1, paused=True)
            self.victim = await self.cluster.create_range(b"a", b"b")
            await self.cluster.create_range(b"b", b"c")
            async with open_cluster(config("b", join=[self.host.address]), machines) as self.second:
                yield

    def hits(self, machine):
        return machine.group == self.victim

    async def others_work(self):
        assert await self.cluster.propose(b"b", b"x") == b"done"
        await self.cluster.create_range(b"y", b"z")
        assert await self.cluster.propose(b"y", b"x") == b"done"
        await self.cluster.drop_range(b"y")

    async def move(self):
        await self.cluster.move(self.victim, to=[self.second.host.address])


# Hook: where it is tried, what calls it, what an exception does, and its name in status if that is another.
HOOKS = {
    "factory": (OneHost, OneHost.create, WARNS),
    "apply": (OneHost, OneHost.write, STOPS),
    "query": (OneHost, lambda rig: rig.group.query(None), CALLER),
    "snapshot": (OneHost, OneHost.snapshot, STOPS),
    "chunks": (OneHost, OneHost.snapshot, STOPS, "snapshot"),
    "restore": (OneHost, OneHost.restore, STOPS),
    "sync": (OneHost, OneHost.write, STOPS),
    "applied_index": (OneHost, OneHost.write, STOPS),
    "key_range": (OneHost, lambda rig: rig.group.split(b"f", at=b"f"), STOPS),
    "discard": (OneHost, lambda rig: rig.host.remove_group(1), WARNS),
    "close": (OneHost, lambda rig: rig.host.remove_group(1), WARNS),
    "check_proposal": (OneHost, OneHost.write, CALLER),
    "makes_room": (OneHost, OneHost.on_full_disk, WARNS),
    "check_split": (OneHost, lambda rig: rig.group.split(b"f", at=b"f"), CALLER),
    "split": (OneHost, lambda rig: rig.group.split(b"f", at=b"f"), STOPS),
    "check_merge": (OneHost, lambda rig: rig.group.merge(2), CALLER),
    "merge": (OneHost, lambda rig: rig.group.merge(2), STOPS),
    "canonical_state": (OneHost, lambda rig: rig.host.check_group(1), WARNS),
    "find_receipt": (TwoHosts, lambda rig: rig.cluster.propose(b"a", b"x", idempotency_key=b"k"), CALLER),
    "estimate_size": (TwoHosts, lambda rig: rig.cluster.propose(b"a", b"x"), WARNS),
    "choose_split_key": (TwoHosts, lambda rig: rig.cluster.propose(b"a", b"x"), WARNS),
    "discard_unsynced": (TwoHosts, TwoHosts.move, WARNS, "discard"),
}


def test_the_table_has_every_hook():
    assert HOOKS.keys() == {*NAMES, "factory", "chunks"}


def rows():
    for hook, (rig, *_) in HOOKS.items():
        for kind in ("once", "always", "slow"):
            for blocking in (False, True)[rig is TwoHosts :]:
                marks = [pytest.mark.wall_clock] * (kind == "slow")
                yield pytest.param(hook, kind, blocking, 4, marks=marks)
                if rig is OneHost and kind == "always":  # on one thread, a slow call delays the others
                    yield pytest.param(hook, kind, blocking, 1)


@pytest.mark.parametrize(("hook", "kind", "blocking", "threads"), [*rows()])
async def test_a_faulty_hook_troubles_only_its_group(tmp_path, monkeypatch, hook, kind, blocking, threads):
    for module in ("groups.guard", "liveness.stalls"):
        monkeypatch.setattr(f"multiraft.engine.{module}.SLOW_S", SLOW_S)
    make_rig, trigger, effect, *named = HOOKS[hook]
    rig, fault, errors, seen = make_rig(), Fault(hook, kind), [], set()

    async def provoke():
        while True:  # the most frequent calls in the host's thread are timed only after a slow one
            try:
                await trigger(rig)
            except Exception as error:
                errors.append(str(error))
                is_named()  # a retry may soon end the warning
            if kind != "slow" or (effect != CALLER and hook != "apply"):
                return
            await trio.sleep(0.05)

    def is_named():
        group = rig.host.groups.get(rig.victim)
        seen.update(rig.host.machine_warnings, [group.status().failed or ""] if group else [])
        if kind != "slow" and effect == CALLER:
            return any(CAUSE in each for each in errors)
        words = [f"group {rig.victim}", *(named or [hook]), "is slow" if kind == "slow" else CAUSE]
        return any(all(word in each for word in words) for each in seen)

    async with rig.opened(tmp_path, lambda group: Hooked(fault, blocking, group), threads):
        fault.hits = rig.hits
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(provoke)
                with suppress(trio.TooSlowError):
                    await until(is_named)
                assert is_named(), (seen, errors)
                with trio.fail_after(60):
                    await rig.others_work()
                nursery.cancel_scope.cancel()
            rig.host.check_open()
            stopped = {id_ for id_, group in rig.host.groups.items() if group.failed is not None}
            assert stopped == ({rig.victim} if effect == STOPS and kind != "slow" else set())
        finally:
            fault.over.set()
