"""`--tenants`: a cluster with explicit ranges, driven through `Cluster` and `connect_cluster`.

Ranges are created, split, merged, moved, dropped and created again under their clients and backups. The Raft
and placement invariants of `fleet.py` are checked here too.
"""

import random
from contextlib import asynccontextmanager, suppress

import attrs
import cbor2
import pytest
import trio

from multiraft.cluster import Node
from multiraft.cluster.bootstrap.dismissal import Dismissed
from multiraft.cluster.machine.machines import DIRECTORY, Directory, guarded, machines_of
from multiraft.cluster.model.table import HostState, Table
from multiraft.engine.groups.members import Change, Membership
from multiraft.errors import MemberRemoved, MultiraftError
from multiraft.label import MACHINES, Label
from multiraft.messages import ConfChange
from multiraft.types import KeyRange
from tests.sim.fleet import Fleet, run_fleet
from tests.sim.fleet_host import FleetHost
from tests.sim.fleet_invariants import FleetInvariants
from tests.sim.fleet_plan import draw_fleet_plan
from tests.sim.tenant_backups import TenantBackups
from tests.sim.tenant_clients import TenantClients
from tests.sim.tenant_connected import ServedNetwork
from tests.sim.tenant_model import KEYS, Model, machine_type
from tests.sim.tenant_operators import TenantOperators


class TenantHost(FleetHost):
    def _factory(self):
        return machines_of(lambda group: machine_type(self.plan)(self, group), guarded)

    @asynccontextmanager
    async def _running(self, host, config):
        host.upper.attach_label(Label(MACHINES))
        self.server = Node(host, attrs.evolve(config, ranges="explicit"))
        try:
            async with self.server.running() as cluster:
                yield cluster
        except Dismissed:
            await trio.sleep_forever()
        except MemberRemoved:  # while it was joining
            if host.id not in self.fleet.operators.removed:
                raise
            await trio.sleep_forever()


class TenantInvariants(FleetInvariants):
    def appended(self, host, group_id, run):
        super().appended(host, group_id, run)
        if run.kind and run.payloads[0] and Change.of(ConfChange.decode(run.payloads[0])).seal:
            self._fleet.model.seals[group_id].append((run.first, run.term))

    def committed_means_on_a_majority(self, group, *arguments):
        if group.id not in self._fleet.dropped:  # else those that acknowledged it may be deleted
            super().committed_means_on_a_majority(group, *arguments)

    def nobody_needs_what_is_deleted(self, host, group):
        if group.id not in self._fleet.dropped:
            super().nobody_needs_what_is_deleted(host, group)


class TenantFleet(Fleet):
    option = "--tenants "
    host_type = TenantHost
    fleet_invariants_type = TenantInvariants

    def __init__(self, plan, sink, patch):
        self.model, self.dropped = Model(self), set()
        self.unsealed = set()
        """Keys, each with a life of it that a drop without a seal has ended."""
        super().__init__(plan, sink)
        self.clients, self.operators = TenantClients(self), TenantOperators(self)
        self.served, self.backups = ServedNetwork(self, patch), TenantBackups(self, patch)
        self._watch_directory(patch)

    def _watch_directory(self, patch):
        """The first replica of the directory that applies a command tells the model."""
        apply, drop, newest, gone = Directory.apply, Table.drop, 0, []

        def observe_drop(table, *arguments):
            gone[:] = drop(table, *arguments)
            return [*gone]

        def observe_apply(directory, entries):
            nonlocal newest
            results = []
            for entry in entries:
                results += apply(directory, [entry])
                if entry.index > newest and not isinstance(results[-1], str):
                    newest = entry.index
                    self._accepted(directory.table, cbor2.loads(entry.data)[1:], results[-1], gone)
            return results

        patch.setattr(Table, "drop", observe_drop)
        patch.setattr(Directory, "apply", observe_apply)

    def _accepted(self, table, command, result, gone):
        self.operators.commands.append(command)
        self.operators.listed = {*table.hosts}
        # A forced drop goes by the table. A half that it did not list yet follows once it is reported.
        for half, key in self.model.split_at.items():
            is_freed = (key, self.model.split_from[half]) in self.unsealed
            if is_freed and table.is_dropped(half) and half not in self.merges.merged:
                self.dropped.add(half)
        match command:
            case ["create", group, *_] if result == group and group not in self.invariants.groups:
                row = table.groups[group]
                self.world.log("sim", f"group {group} is created with {row.key_range}")
                self.model.created(group, row.key_range)
                super().begun(group, Membership({each.id: each for each in row.members}))
                self.invariants.groups[group].committed[table.allocation.starts.get(group) or 1] = 1, 0
                places = {host.address: host for host in self.hosts}
                self.invariants.groups[group].places |= {
                    each.id: places[each.address] for each in row.members
                }
            case ["drop", group, start, end, *_] if gone:
                if group in table.allocation.unsealed:
                    self.unsealed.update(
                        (key, self.model.life(key)) for key in KEYS if key in KeyRange(start, end)
                    )
                self.world.log("sim", f"groups {gone} are dropped, from {start} to {end}")
                self.model.dropped(KeyRange(start, end))
                self.dropped.update(gone)
            case ["settings", {"spread_s": spread_s}] if len(command[1]) == 1:
                self.model.happened(("spread_s", spread_s))

    def begun(self, group, membership):
        if group == DIRECTORY:
            super().begun(group, membership)

    def _come(self):
        super()._come()
        self.nursery.start_soon(self.backups.run)

    def _aim(self):
        self.operators.act()

    def _look(self):
        """A host that was removed is replaced by an empty one."""
        super()._look()
        self.group_ids[:] = [group for group in self.group_ids if group not in self.dropped]
        if (history := self.invariants.groups.get(DIRECTORY)) is not None:
            listed = {id_ for each in history.configurations.values() for id_ in each.members}
            staying = [history.places[id_] for id_ in self.present(DIRECTORY)]
            for host in [history.places[id_] for id_ in sorted(listed)]:
                if host in self.hosts and host not in staying and not host.held:
                    self.replace(host, 0.1)

    async def _settle(self):
        clients = self.clients
        self._heal()
        await self._need("every call has ended", lambda: not clients.pending and self.backups.has_ended)
        clients.outcomes["direct"] = self.served.direct_requests()
        await self._need("every host is in the cluster", self._all_are_up)
        await self._need("every range is on its target hosts", self._placed)
        await self._need("merged ranges are deleted", self.unions.all_gone)
        await self._need("dropped ranges are deleted", self._all_dropped)
        await self._need("every range has one leader", self._led)
        await self._need("all replicas have every proposal", self._equal)
        self.model.vouched.update(
            {place: len(names) - self.model.vouched[place] for place, names in self.model.lists.items()}
        )
        owned, before = [*filter(self.model.life, KEYS)], clients.outcomes["query"]
        for key in owned:
            clients.call(self._admin.choice(self.hosts), clients.query, key)
        await self._need("every key can be read", lambda: clients.outcomes["query"] == before + len(owned))

    def _all_are_up(self):
        """Drains that were left unfinished are cancelled."""

        async def resume(node, number):
            with suppress(MultiraftError):
                await node.resume(number)

        ready = [host for host in self.hosts if host.ready and not host.node.host.dismissed]
        waiting = [(h, n) for h in ready for n, row in h.node.hosts.items() if row.state is not HostState.UP]
        for host, number in waiting[:1]:
            self.clients.call(host, resume, number)
        return len(ready) == len(self.hosts) and not waiting and not self.clients.pending

    def _placed(self):
        tables = self.tables()
        return (
            len(tables) == len(self.hosts)
            and tables[0].groups.keys() == {*self.group_ids}
            and super()._placed()
        )

    def _all_dropped(self):
        return not any(self.dropped & self._groups_of(host) for host in self.hosts)

    def _equal(self):
        model = self.model
        return self._caught_up() and all(
            items == [model.life(key), *model.lists[key, model.life(key)]]
            for group in self.group_ids
            for host in self._members_of(group)
            for key, items in host.scheduler.groups[group].machine.machine.query(None).items()
        )


def draw_tenant_plan(seed):
    plan, source = draw_fleet_plan(seed), random.Random(f"{seed}/tenants")
    return attrs.evolve(
        plan,
        hosts=source.choice((3, 4, 4, 5)),
        groups=1,
        join_every_s=0.0,
        fault_s=source.uniform(12, 16),
        aim_every_s=source.choice((0.15, 0.4)),
        operation_every_s=source.uniform(0.04, 0.1),
        election_ticks=5,
        heartbeat_ticks=1,
        jitter_s=min(plan.jitter_s, 0.01),
        snapshot_interval_entries=source.choice((7, 25, 10_000)),
        machine_threads=source.choice((1, 1, 3)),
        divide_every_s=0.0,
        deadly=0.0,
    )


def simulate_tenants(seed, *, sink=None, lines=60):
    """Run one seed. Raises: SimulationFailed."""
    with pytest.MonkeyPatch.context() as patch:
        return run_fleet(TenantFleet(draw_tenant_plan(seed), sink, patch), lines)
