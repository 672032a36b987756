"""A whole cluster that hosts join, with table, router and reconciler as they are.

As in `cluster.py` there are two phases: things break, and no rule may; then all faults end, and within a
bounded time every group has to be where the table says.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Final

import pytest
import trio

from multiraft.cluster.control import reconciler
from multiraft.cluster.machine.machines import DIRECTORY, Directory
from multiraft.cluster.model.moves import VOTERS_MAX, voters_for
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.cluster.planning.copysets import by_copyset, copysets
from multiraft.cluster.planning.layout import HostView
from multiraft.cluster.routing import verbs
from multiraft.engine.groups.members import Membership
from multiraft.errors import MultiraftError
from multiraft.testing.simulator.network import FleetNetwork
from multiraft.testing.simulator.node import without_real_resources
from multiraft.testing.simulator.tasks import run_tasks, run_until
from multiraft.testing.simulator.world import Violation, between
from multiraft.types import Entry, GroupId, Member, MemberId
from tests.sim import state_rules
from tests.sim.cluster import NOTHING_ADMITTED, Cluster, Outcome, SimulationFailed
from tests.sim.consistency import start_cluster_check
from tests.sim.ending import open_run
from tests.sim.fleet_clients import FleetClients
from tests.sim.fleet_faults import FleetFaults, Reaper, voters
from tests.sim.fleet_host import FleetHost
from tests.sim.fleet_invariants import FleetInvariants
from tests.sim.fleet_merges import FleetMerges
from tests.sim.fleet_plan import FleetPlan, draw_fleet_plan
from tests.sim.fleet_splits import FleetSplits
from tests.sim.host import SimHost
from tests.sim.idle import comes_to_rest
from tests.sim.pieces import small_pieces
from tests.sim.tight import tight_admission
from tests.unexpected import nothing_unexpected

SETTLED_S: Final = 60.0
"""Within so long of healing everything is where it is to be."""


class Fleet(Cluster):
    """Everything that is simulated."""

    option = "--clusters "
    host_type = FleetHost
    fleet_invariants_type = FleetInvariants
    plan: FleetPlan
    hosts: list[FleetHost]  # type: ignore[assignment]  # all of them are
    invariants: FleetInvariants

    def __init__(self, plan: FleetPlan, sink: Callable[[str], None] | None = None) -> None:
        self.boundaries = tuple(bytes([64 * place]) for place in range(1, plan.groups))
        self.nursery: trio.Nursery | None = None
        self.killed_at: set[int] = set()
        """Lines of the reconciler."""
        self._down_since: dict[str, float] = {}
        super().__init__(plan, sink)
        self.clients = FleetClients(self)
        self._faults = FleetFaults(self)
        self.unions = FleetMerges(self)
        self.halves = FleetSplits(self)
        self._admin = self.world.random("admin")

    def _found(self) -> None:
        self.invariants = self.fleet_invariants_type(self)
        self.network = FleetNetwork(self.world, self.plan, self.invariants.sent)
        self.hosts = [self.host_type(self, number) for number in range(1, self.plan.hosts + 1)]
        for host in self.hosts:
            self.network.add(host)
        group_ids, self.group_ids = self.group_ids, []
        self._ranges = dict(zip(group_ids, range(0, 256, 64), strict=False))

    # --- what hosts and clients ask -----------------------------------------------------------------

    def begun(self, group: GroupId, membership: Membership) -> None:
        """The first host makes a group. Until it is durable that may come to nothing."""
        known = self.invariants.groups.get(group)
        if known is not None and known.last_committed > 1:
            raise Violation(f"group {group} is made a second time")
        self.invariants.add_group(group, membership)
        if group != DIRECTORY and group not in self.group_ids:
            self.group_ids.append(group)

    def a_key(self, group: GroupId, source: random.Random) -> bytes:
        if group in self.halves.starts:
            return self.halves.starts[group] + bytes([source.randrange(256)])
        first = self._ranges[group]
        last = 255 if group == max(self._ranges) else first + 63
        return bytes([source.randrange(first, last + 1), source.randrange(256)])

    def went_down(self, host: FleetHost) -> None:
        self._down_since[host.name] = self.world.now

    def away_s(self, host: SimHost) -> float:
        """How long it has been down."""
        return 0.0 if host.alive else self.world.now - self._down_since.get(host.name, 0.0)

    # --- hosts come and go ----------------------------------------------------------------------------

    def _come(self) -> None:
        """The first makes the cluster, the others join by any that is there."""
        first, *others = self.hosts
        first.restart()
        at = 0.0
        for host in others:
            at += self.plan.join_every_s * between(self._random, 0.1, 1.9)
            host.join = self._named(host)
            self.world.after(at, host.restart)

    def _named(self, host: SimHost) -> tuple[str, ...]:
        """Some hosts of the cluster, among them one that is surely in it."""
        others = [each.address for each in self.hosts if each.address != host.address]
        return tuple(self._random.sample(others, len(others)))

    def replace(self, host: FleetHost, pause_s: float) -> None:
        """Its disk is lost; another data folder takes its address."""
        if host.alive:
            host.stop(power_lost=True)
        self.world.log(host.name, "lost its disk")
        host.lost, host.replaced = host.journal.durable, True
        number = max(each.number for each in self.hosts) + 1
        new = self.host_type(self, number)
        new.address = new.first_address = host.address
        new.join = self._named(new)
        self.hosts[self.hosts.index(host)] = new
        self.network.replace(host, new)
        self.world.after(pause_s, new.restart)

    def can_do_without(self, host: FleetHost) -> bool:
        """Whether no group loses more of its voters' memory than it can: at most a minority, ever."""
        for group_id, history in self.invariants.groups.items():
            newest = history.configurations[max(history.configurations)]
            mine = {id_ for id_, place in history.places.items() if place is host}
            if newest.outgoing or not all(self._agrees(group_id, id_) for id_ in newest.voters):
                return False
            lost = {id_ for id_ in newest.voters if history.places[id_].lost is not None}
            if mine & newest.voters and 2 * len(lost | (mine & newest.voters)) >= len(newest.voters):
                return False
        return len(self.invariants.groups) > 1

    def _agrees(self, group_id: GroupId, member: MemberId) -> bool:
        """Whether a voter is up, has no change of members under way, and has heard all others."""
        places = self.invariants.groups[group_id].places
        host = places[member]
        if host.lost is not None:
            return True
        group = None if host.scheduler is None else host.scheduler.groups.get(group_id)
        if group is None or group.failed is not None:
            return False
        configurations = self.invariants.groups[group_id].configurations
        log = host.journal.newest[group_id]
        return (
            group.membership.version == max(configurations)
            and all(index <= group.applied for index in log.changes)
            and all(
                group.hosts.get(each) == places[each].hello.host_id
                for each in voters(group.membership.members)
                if each != member
            )
        )

    def _aim(self) -> None:
        """Somebody says where a group is to be."""
        if self.calm:
            return
        host = self._admin.choice(self.hosts)
        if host.ready and host.node is not None and host.node.hosts and self.group_ids:
            numbers = sorted(host.node.hosts)
            count = min(len(numbers), self._admin.choice((1, 2, 3, 3, 3, 4, 5)))
            target = self._admin.sample(numbers, count)
            assert host.tasks is not None
            spared = self.halves.made[::2]  # they are left to the planner
            group = self._admin.choice([each for each in self.group_ids if each not in spared])
            pair = self.unions.pair()
            for each in pair if group in pair else (group,):
                host.tasks.start_soon(self._move, host, each, target)
        self.world.after(self.plan.aim_every_s * between(self._admin, 0.1, 1.9), self._aim)

    async def _move(self, host: FleetHost, group: GroupId, target: Sequence[int]) -> None:
        assert host.node is not None
        self.world.log(host.name, f"group {group} is to be at {target}")
        try:
            await host.node.move(group, target)
        except MultiraftError as error:
            self.world.log(host.name, f"that is not sure: {type(error).__name__}")

    # --- the two phases ---------------------------------------------------------------------------------

    async def live(self) -> Outcome:
        self.world.log("sim", f"{self.plan}")
        async with open_run(self.world) as self.nursery:
            self._come()
            self.clients.start()
            self._faults.start()
            self.world.after(1.0, self._aim)
            self.unions.start()
            self.halves.start()
            self._look()
            await self._pass(self.plan.fault_s)
            await self._settle()
            await self._need(NOTHING_ADMITTED, self._nothing_is_admitted)
            await self._need("the consistency check passes", start_cluster_check(self).is_set)
            for seconds in comes_to_rest(self, SETTLED_S):
                await self._pass(seconds)
        return self._outcome()

    async def _settle(self) -> None:
        """All faults end, and everything comes to be as it is meant."""
        self._heal()
        await self._need("every host is in the cluster", lambda: all(host.ready for host in self.hosts))
        await self._need("every call has ended", lambda: not self.clients.pending)
        await self._need("every group is where it is to be", lambda: self._in_copysets() and self._placed())
        await self._need("groups that were taken in are gone", self.unions.all_gone)
        await self._need("every group has one leader that all follow", self._led)
        marks = self._Marks(self)
        await self._need("a new proposal is applied everywhere", marks.applied)
        await self._need("all state machines are equal", self._equal)
        await self._need("nobody owes anything", self._all_is_tidy)
        self.invariants.few_are_remembered()
        for group in self.group_ids:
            last = self._members_of(group)[0].machines[group].state
            self.clients.recorder.check(group, self.invariants.groups[group], last)

    def _all_is_tidy(self) -> bool:
        """Now and then a host has something to tell the table."""
        try:
            for host in self.hosts:
                state_rules.nothing_is_left_over(host)
        except Violation as error:
            self.world.log("sim", str(error))
            return False
        return True

    def _look(self) -> None:
        self.invariants.look()
        self.world.after(0.5, self._look)

    async def _pass(self, seconds: float, stop: Callable[[], bool] | None = None) -> bool:
        found = await run_until(self.world, self.world.now + seconds, stop)
        self._check_steps()
        return found

    async def _need(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = self.world.now + SETTLED_S
        while not condition():
            if self.world.now >= deadline:
                raise Violation(f"not within {SETTLED_S} s of healing: {what}; {self._standing()}")
            await self._pass(0.25)
        self.world.log("sim", what)

    def tables(self) -> list[Table]:
        return [host.node.router.table for host in self.hosts if host.node is not None]

    def _placed(self) -> bool:
        """All hosts have one table, and each group is on the hosts of its target, and no others."""
        tables = self.tables()
        first = tables[0]
        if any((each.hosts, each.groups) != (first.hosts, first.groups) for each in tables):
            return False
        directory = self.present(DIRECTORY)
        return (
            sorted(each.address for each in first.hosts.values()) == sorted(h.address for h in self.hosts)
            and len(directory) == len(self.hosts)
            and len(voters(self._newest(DIRECTORY))) == min(voters_for(len(self.hosts)), VOTERS_MAX)
            and first.complete
            and first.groups.keys() >= {*self.group_ids}  # a split may not be reported yet
            and all(self._is_placed(first, first.groups[group]) for group in self.group_ids)
        )

    def _in_copysets(self) -> bool:
        """Whatever people have moved, the planner leaves no more sets of hosts in use than it needs."""
        table = self.tables()[0]
        if table.settings is None or table.settings.paused:
            return True
        hosts = {
            n: HostView(row.zone, row.machine, row.capacity, row.state) for n, row in table.hosts.items()
        }
        used = by_copyset(table.placed())
        return len(used) <= len(copysets(hosts, used, table.settings.copies, set()))

    def _is_placed(self, table: Table, row: GroupRow) -> bool:
        carrying = {host.address for host in self.hosts if row.id in self._groups_of(host)}
        members = {each.address for each in row.members}
        wanted = {table.hosts[number].address for number in row.target if number in table.hosts} or members
        count = len(voters(self._newest(row.id)))
        return carrying == members == wanted and count == voters_for(len(wanted))

    @staticmethod
    def _groups_of(host: FleetHost) -> set[GroupId]:
        return set() if host.scheduler is None else {*host.scheduler.groups}

    def _newest(self, group: GroupId) -> Mapping[MemberId, Member]:
        configurations = self.invariants.groups[group].configurations
        return configurations[max(configurations)].members

    def _standing(self) -> str:
        """For people who look for what is wrong."""
        rows = []
        for host in self.hosts:
            if host.node is None:
                rows.append(f"{host.name} at {host.address}: {'joining' if host.alive else 'down'}")
                continue
            table, waits = host.node.router.table, host.node.reconciler.waits
            places = {
                row.id: f"{[m.address for m in row.members]} to {row.target}" for row in table.groups.values()
            }
            rows.append(
                f"{host.name} at {host.address} has {sorted(self._groups_of(host))}, hosts "
                f"{ {n: row.address for n, row in table.hosts.items()} }, groups {places}, waits {waits}"
            )
        return "\n".join(["", *rows])


def simulate_fleet(
    seed: int, *, sink: Callable[[str], None] | None = None, lines: int = 60, plan: FleetPlan | None = None
) -> Outcome:
    """Run one seed. As `simulate`."""
    return run_fleet(Fleet(draw_fleet_plan(seed) if plan is None else plan, sink), lines)


def run_fleet(fleet: Fleet, lines: int = 60) -> Outcome:
    """Raises: SimulationFailed."""
    drawn, seed = fleet.plan, fleet.plan.seed
    try:
        with ExitStack() as stack:
            stack.enter_context(small_pieces(wanted=drawn.clock_step_s > 0))
            stack.enter_context(tight_admission(seed))
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            stack.enter_context(without_real_resources())
            stack.enter_context(nothing_unexpected())
            patch.setattr("multiraft.cluster.control.voters.SILENT_S", 5.0)
            patch.setattr(reconciler, "PIECE_GROUPS", 2)  # these hosts have few
            if seed % 2:  # what a host knows of keys may be old; then those behind the log are asked
                patch.setattr(verbs, "_is_elsewhere", lambda *_: False)
            applied = Directory.apply

            def apply(directory: Directory, entries: Sequence[Entry]) -> Sequence[object]:
                results = applied(directory, entries)
                fleet.invariants.directory_applied(directory, entries)
                return results

            patch.setattr(Directory, "apply", apply)
            # trio tells of each step of each task, so only who has something to do is told.
            reapers = [Reaper(fleet)] if drawn.deadly or drawn.deadly_lines else []
            return run_tasks(fleet.world, fleet.live, *reapers)
    except (Exception, Violation) as error:
        raise SimulationFailed(drawn, fleet, error, lines) from error
