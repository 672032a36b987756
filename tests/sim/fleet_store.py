"""The key-value store on a simulated cluster, whose ranges split, merge and move under its clients.

State machine, routing and Redis sessions are the real code. Row storage, threads and clocks are simulated.
The Raft and placement invariants of `fleet.py` are checked here too.
"""

import random
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from multiraft.cluster.machine.standing import key_range
from multiraft.errors import MultiraftError
from multiraft.kv.redis.server import Server
from multiraft.kv.types import FUNCTIONS
from multiraft.testing.simulator.database import DatabaseProcess
from multiraft.testing.simulator.node import simulated_threads
from multiraft.testing.simulator.rows import RowDisk
from multiraft.testing.simulator.world import Violation, between
from tests.sim import store_glue
from tests.sim.fleet import Fleet, run_fleet
from tests.sim.fleet_host import FleetHost
from tests.sim.fleet_plan import draw_fleet_plan
from tests.sim.linearizability import Outcome
from tests.sim.machines import State
from tests.sim.store_clients import KEYS, PREFIXES, StoreClients


class StoreHost(FleetHost, DatabaseProcess):
    functions = FUNCTIONS
    tells_sizes = True
    _factory = DatabaseProcess._factory

    def __init__(self, fleet, number):
        super().__init__(fleet, number)
        self.drive = RowDisk(self.world.random(f"{self.name}/rows"))

    def _observed(self, machine):
        """Tell the invariants about the groups that splits create and merges end."""
        fleet, split, merge = self.fleet, machine.split, machine.merge

        def observe_split(entry, right):
            if right is not None and right.group not in fleet.invariants.groups:
                fleet.splits._begin(self, machine.group, right.group, entry, State())
            split(entry, right)

        def observe_merge(entry, right):
            if right.group not in fleet.merges.merged:
                fleet.merges._end(machine.group, right.group, State())
            merge(entry, right)

        def measure_whole():
            read = measure()
            return lambda: read() + self.plan.unstored_bytes(machine.group)

        machine.split, machine.merge = observe_split, observe_merge
        measure, machine._multiraft_measure = machine._multiraft_measure, measure_whole
        return machine

    @asynccontextmanager
    async def _running(self, host, config):
        async with DatabaseProcess._running(self, host, config) as cluster, trio.open_nursery() as nursery:
            self.redis = Server(self.server, nursery)
            yield cluster


class StoreFleet(Fleet):
    option = "--store "
    host_type = StoreHost
    clients_type = StoreClients
    actions = ("split", "split", "merge", "merge", "merge", "move")

    def __init__(self, plan, sink, patch):
        super().__init__(plan, sink)
        self.patch = patch
        self.clients = self.clients_type(self)
        patch.setattr(trio.to_thread, "run_sync", simulated_threads(self.world))

    def _aim(self):
        if self.calm:
            return
        self.reshape_soon()
        self.world.after(self.plan.aim_every_s * between(self._admin, 0.1, 1.9), self._aim)

    def reshape_soon(self, key=None):
        host = self._admin.choice(self.hosts)
        if host.ready and not self.calm:
            host.tasks.start_soon(self._reshape, host, host.node, key)

    def _split_key(self):
        return self._admin.choice(PREFIXES) + self._admin.choice((b"", b"a"))

    async def _reshape(self, host, cluster, key):
        """Split, merge or move, as an operator would. With a `key`, start or end a range there."""
        admin, rows = self._admin, list(cluster.router.table.in_order())
        action = admin.choice(self.actions)
        if key:
            action = "merge" if any(row.key_range.start == key for row in rows) else "split"
        self.world.log(host.name, f"operator asks for a {action}")
        try:
            if action == "split" or len(rows) < 2:
                await cluster.split(key or self._split_key())
                return
            place = admin.randrange(1, len(rows))
            if action == "merge":
                await cluster.merge(key or rows[place].key_range.start)
                return
            target = admin.sample(sorted(cluster.hosts), min(3, len(cluster.hosts)))
            for row in rows[place - 1 : place + 1]:  # neighbours can only merge on the same hosts
                await cluster.move(row.id, target)
                self.members.outcomes["moved"] += 1
        except MultiraftError as error:
            self.world.log(host.name, f"the {action} failed: {error}")

    async def _settle(self):
        clients = self.clients
        self._heal()
        await self._need("every host is in the cluster", lambda: all(host.ready for host in self.hosts))
        await self._need("every command has a reply", lambda: not clients.pending)
        await self._need("every range is on its target hosts", self._placed)
        await self._need("merged ranges are deleted", self.unions.all_gone)
        await self._need("every range has one leader", self._led)
        await self._check_clients()
        await self._need("all replicas are equal", lambda: self._caught_up() and self._equal())
        self.members.outcomes["batches lost"] = sum(host.drive.batches_lost for host in self.hosts)

    async def _check_clients(self):
        clients = self.clients
        for client, history in enumerate(clients.histories):
            keys = [key for key in KEYS if key.endswith((b"l", b"r", b"%d" % client))]
            clients.send(client, self.hosts[client % len(self.hosts)], [[b"GET", key] for key in keys])
            await self._need("the final reads have replies", lambda: not clients.pending)
            if any(each.outcome is not Outcome.DONE for each in history[-len(keys) :]):
                raise Violation(f"client {client} cannot read every key of a healthy cluster")
        clients.check()

    def _placed(self):
        return self.tables()[0].groups.keys() >= set(self.group_ids) and super()._placed()

    def _equal(self):
        groups = [host.scheduler.groups[id_] for id_ in self.group_ids for host in self._members_of(id_)]
        return all(
            len({store_glue.local_value(group, key) for group in groups if key in key_range(group)}) == 1
            for key in KEYS
        )


def draw_store_plan(seed):
    plan, source = draw_fleet_plan(seed), random.Random(f"{seed}/store")
    return attrs.evolve(
        plan,
        hosts=source.choice((3, 4, 5, 5)),
        faults=tuple(sorted({*plan.faults, "crash", "partition"})),
        fault_s=source.uniform(15, 25),
        aim_every_s=source.choice((0.3, 0.6)),
        divide_every_s=0.0,
        deadly=0.0,
    )


def simulate_store(seed, *, sink=None, lines=60):
    """Run one seed. Raises: SimulationFailed."""
    with pytest.MonkeyPatch.context() as patch:
        return run_fleet(StoreFleet(draw_store_plan(seed), sink, patch), lines)
