"""Hosts whose work takes virtual time, each way to send them a write, and callers that do not slow down."""

from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from types import SimpleNamespace

import trio

from multiraft import HostConfig, Member, StateMachine
from multiraft.cluster import Node, connect_cluster
from multiraft.cluster.machine.machines import guarded, machines_of
from multiraft.ranges import function
from multiraft.testing.simulator import process
from multiraft.testing.simulator.database import DatabaseProcess
from multiraft.testing.simulator.disk import SimExecutor
from multiraft.testing.simulator.node import NodeProcess
from tests.clients.network import Network, address_of
from tests.ranges.hosts import add, until
from tests.ranges.simulated_cluster import outcome_of
from tests.sim.tenant_connected import ServedNetwork

COST_S = 0.01
CAPACITY = 1 / COST_S
TIMEOUT_S = 1.0
BUSY, LIGHT = b"a", b"z"
"""Prefixes of keys in two groups."""


class Worker(SimExecutor):
    """A job takes as long as it spends."""

    def _begin(self):
        self._owner.world.after(0.0001, lambda: self._owner.when_running(self._perform))

    def _perform(self):
        def finish():
            self._jobs.popleft()
            if self._jobs:
                self._begin()
            done(result, failure)

        host, (job, done), result, failure = self._owner._host, self._jobs[0], None, None
        host.job_s = 0.0
        try:
            result = job()
        except Exception as error:
            failure = error
        host.world.after(host.job_s, lambda: self._owner.when_running(finish))
        host.job_s = None


class Costly:
    """Work moves the clock of its thread ahead, and the next pass waits for that time.

    Attributes:
        applied: The names of the writes that this host has worked on, in order.
        call_s: What each call of a plain machine's `apply` costs beside its entries.
    """

    cost_s, call_s, blocking, sync_s, job_s = COST_S, 0.0, False, 0.001, None
    election_ticks = 20
    """Here a batch of functions is not cut by time, so it blocks its host for longer than on a real one."""

    def __init__(self, fleet, number):
        super().__init__(fleet, number)
        self.applied, self._spent_s = [], 0.0

    def now(self):
        return max(self.world.now, self._clock_ahead) if self.job_s is None else self.world.now + self.job_s

    def cpu_time(self):
        return super().cpu_time() + self._spent_s

    def spend(self, seconds):
        self._spent_s += seconds
        if self.job_s is None:
            self._clock_ahead = self.now() + seconds
        else:
            self.job_s += seconds

    def work(self, name):
        self.applied.append(name)
        self.spend(self.cost_s)

    def disk_delay(self):
        return self.sync_s

    def _run_pass(self):
        if self._clock_ahead > self.world.now + 1e-9:
            self.world.at(self._clock_ahead, self._mine(self._run_pass))
        else:
            super()._run_pass()


class Working(StateMachine):
    def __init__(self, host):
        self._host, self.blocking = host, host.blocking

    def apply(self, entries):
        self._host.spend(self._host.call_s)
        for entry in entries:
            self._host.work(bytes(entry.data[:16]))
        return [None] * len(entries)

    def snapshot(self):
        return []

    def restore(self, chunks):
        pass


class EngineHost(Costly, NodeProcess):
    """Its `node` is the `Host`."""

    drive = SimpleNamespace(crash=lambda _: None)

    def _factory(self):
        return lambda _: Working(self)

    @asynccontextmanager
    async def _running(self, host, _):
        members = [Member(each.number, each.address) for each in self.fleet.hosts]
        if not host.groups:
            await host.create_groups({1: members, 2: members})
        yield host


class MachineHost(EngineHost):
    def _factory(self):
        return machines_of(super()._factory(), guarded)

    def _running(self, host, config):
        self.server = Node(host, config)
        return self.server.running()


class DatabaseHost(Costly, DatabaseProcess):
    def __init__(self, fleet, number):
        @function("work")
        def work(item):
            self.work(item.key)
            item.value = b"done"

        super().__init__(fleet, number)
        self.functions = [work, add]


class Service:
    """`write(name)` costs `cost_s` once on each replica. The name is also its key."""

    def __init__(self, fleet, write, client=None, network=None):
        self.fleet, self.write, self.client, self.network = fleet, write, client, network
        self.process = fleet.hosts[0]
        self.host = self.process.node if type(self.process) is EngineHost else self.process.node.host
        self.admission = self.process.scheduler.admission
        self.calls = []

    def start(self, prefix=BUSY, timeout_s=inf):
        """The `outcome` of the call becomes "done", "late" or its error."""

        async def run():
            outcome = "late"
            with trio.move_on_after(timeout_s):
                outcome = await outcome_of(self.write(call.name)) or "done"
            call.outcome, call.took_s = outcome, trio.current_time() - call.at

        call = SimpleNamespace(
            name=b"%b%06d" % (prefix, len(self.calls)), at=trio.current_time(), outcome=None
        )
        self.calls.append(call)
        self.fleet.nursery.start_soon(run)
        return call

    async def offer(self, load, seconds, prefix=BUSY, timeout_s=TIMEOUT_S):
        """Start calls at `load` times the capacity, whatever becomes of them."""
        calls = []
        for _ in range(round(seconds / 0.05)):
            await trio.sleep(0.05)
            calls += [self.start(prefix, timeout_s) for _ in range(round(0.05 * load * CAPACITY))]
        return calls

    async def surge(self, load=2):
        """Returns once it has lasted for a while. Cancel the result to end it."""

        async def run():
            with scope:
                await self.offer(load, 600)

        scope = trio.CancelScope()
        self.fleet.nursery.start_soon(run)
        await trio.sleep(4)
        await until(lambda: self.admission.waiting or any(each.outcome == "late" for each in self.calls))
        return scope

    async def backlog(self, seconds=6):
        """Callers without a deadline, with work for so long. Returns once they wait, here or in a client."""
        calls = [self.start() for _ in range(round(seconds * CAPACITY))]
        await until(lambda: self.admission.waiting or trio.current_time() > calls[0].at + 0.5)
        return calls


async def outcomes(calls):
    await until(lambda: all(each.outcome for each in calls))
    return Counter(each.outcome if isinstance(each.outcome, str) else type(each.outcome) for each in calls)


async def open_engine(fleet, hosts, attributes):
    fleet.boundaries, fleet.hosts = (), [EngineHost(fleet, number + 1) for number in range(hosts)]
    for host in fleet.hosts:
        vars(host).update(attributes)
        host.config = HostConfig(
            data_dir=process.DATA_DIR, listen=host.address, cluster_id="sim", **host.limits
        )
        fleet.network.add(host)
    for host in fleet.hosts:
        host.start()
    await until(lambda: all(host.ready for host in fleet.hosts))
    groups = fleet.hosts[0].node.groups
    return Service(fleet, lambda name: groups[1 if name < LIGHT else 2].propose(name))


async def open_cluster(fleet, kind, hosts, attributes):
    processes = await fleet.start(hosts, (b"m",), kind, **attributes)
    for group in (1, 2):
        await fleet.place(group, *processes)
    return processes[0]


async def open_service(fleet, patch, way, hosts=1, timeout_s=30, **attributes):
    """`way` is one of `WAYS`. The attributes are those of `Costly`, and the engine's `limits`."""

    async def connect(task_status):
        async with connect_cluster([address_of(first)], timeout_s=timeout_s) as client:
            task_status.started(client)
            await trio.sleep_forever()

    async def transact(name):
        async def body(tx):
            await tx.get(name)
            tx.call(work, name)

        await db.transact(body)

    patch.setattr(process, "SimExecutor", Worker)
    network = None
    if way == "group":
        service = await open_engine(fleet, hosts, {"limits": {}} | attributes)
    elif way.endswith("machine"):
        first = await open_cluster(fleet, MachineHost, hosts, attributes)
        cluster = first.node
        if way.startswith("connected"):
            (network := ServedNetwork(fleet, patch)).serve()
            cluster = await fleet.nursery.start(connect)
        service = Service(fleet, lambda name: cluster.propose(name, name), cluster, network)
    else:
        first = await open_cluster(fleet, DatabaseHost, hosts, attributes)
        db, (work, _) = first.server, first.functions
        if way.startswith("connected"):
            db = (network := Network(fleet, patch)).connect([first])
        service = Service(fleet, partial(db.call, work) if way.endswith("call") else transact, db, network)
    for prefix in (BUSY, LIGHT):
        await service.write(prefix)
    await trio.sleep(1)
    return service


WAYS = ("group", "machine", "connected machine", "call", "connected call", "transact", "connected transact")
