"""Scenes of a cluster in which the order of a few things decides. Each is played out on quiet hosts.

With the code as it is no rule is broken, and in the end every group is where it is to be.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import attrs
import trio

from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import is_member, version_for_good
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import HostState
from multiraft.testing.simulator.world import Violation
from multiraft.types import GroupId, Role
from tests.sim.cluster import Outcome
from tests.sim.fleet import Fleet
from tests.sim.fleet_host import FleetHost
from tests.sim.fleet_plan import FleetPlan, draw_fleet_plan
from tests.sim.invariants import StoppedByScene
from tests.sim.stage import QUIET

Scene = Callable[["FleetStage"], Awaitable[None]]

SCENES: dict[str, Scene] = {}


CHANGES: dict[str, dict[str, Any]] = {
    "a_removed_copy_stays_until_others_know": {"election_ticks": 30},
    "a_half_gets_the_votes_that_its_learners_were_about_to_get": {"hosts": 3},
    "a_wrong_way_is_no_wrong_answer": {"groups": 2},
    "a_copy_goes_that_others_united_while_its_host_was_away": {"groups": 2, "unite_every_s": 1.0},
    "a_replica_removed_just_before_a_merge_is_deleted": {"groups": 2, "unite_every_s": 1.0},
    "a_replica_that_stopped_during_a_merge_is_rebuilt": {"groups": 2, "unite_every_s": 1.0, "hosts": 3},
    "a_lost_answer_is_not_asked_for_again": {"burst": 10, "operation_every_s": 0.01, "latency_s": 0.02},
}
"""Of the plan."""


def scene(play: Scene) -> Scene:
    SCENES[play.__name__] = play
    return play


def quiet(**changes: Any) -> FleetPlan:
    given = {"join_every_s": 0.0, "deadly": 0.0, "hosts": 5, "leader_wait_s": 5.0}
    return attrs.evolve(draw_fleet_plan(1), divide_every_s=0.0, **{**QUIET, **given, **changes})


class FleetStage(Fleet):
    """Five hosts, one group on the first, and whatever a scene does to them. Hosts are named by number."""

    def __init__(self, play: Scene, **changes: Any) -> None:
        super().__init__(quiet(**CHANGES.get(play.__name__, {}), **changes))
        self._play = play

    async def live(self) -> Outcome:
        async with trio.open_nursery() as self.nursery:
            self._look()
            self.hosts[0].restart()
            await self._need("there is a cluster", lambda: self.hosts[0].ready)
            await self._pause_planner()
            self._come()
            await self._need("every host is in the cluster", lambda: all(host.ready for host in self.hosts))
            await self._need("all vote on the table", lambda: len(self.voting(DIRECTORY)) == len(self.hosts))
            await self._play(self)
            await self._settle()
            self.nursery.cancel_scope.cancel()
        return self._outcome()

    async def _pause_planner(self) -> None:
        """In a scene somebody else says where groups are to be."""
        first = self.host(1)
        assert first.node is not None
        assert first.tasks is not None
        configure: Callable[[], Awaitable[object]] = partial(first.node.configure, paused=True)
        first.tasks.start_soon(configure)
        await self._need("nothing is planned", lambda: all(each.paused for each in self._settings()))

    def _settings(self) -> list[Settings]:
        return [table.settings or Settings() for table in self.tables()]

    def host(self, number: int) -> FleetHost:
        return next(host for host in self.hosts if host.address == f"h{number}:1")

    def voting(self, group: GroupId) -> set[str]:
        """Addresses."""
        return {each.address for each in self._newest(group).values() if each.role is Role.VOTER}

    async def wait(self, seconds: float) -> None:
        await self._pass(seconds)

    async def see(self, condition: Callable[[], bool]) -> None:
        """As soon as it is so."""
        self.expect(await self._pass(30.0, condition))

    def is_new(self, number: int) -> bool:
        """It has come to be a member of group 1, and its disk works."""
        host = self.host(number)
        group = None if host.scheduler is None else host.scheduler.groups.get(1)
        return group is not None and is_member(group) and host.disk_stuck_until < self.world.now

    def expect(self, holds: bool) -> None:
        if not holds:
            raise Violation(f"the scene ends otherwise: {self._standing()}")

    async def until(self, what: str, condition: Callable[[], bool]) -> None:
        await self._need(what, condition)

    def order(self, *numbers: int, by: int = 1) -> None:
        """All groups are to be on these hosts, as somebody tells `by`, or another one if that is down."""
        host = next(each for each in (self.host(by), *self.hosts) if each.ready)
        assert host.node is not None
        assert host.tasks is not None
        table = host.node.router.table
        rows = {row.address: number for number, row in table.hosts.items()}
        target = [rows[self.host(number).address] for number in numbers]
        for group in self.group_ids:
            host.tasks.start_soon(self._move, host, group, target)

    def give_up(self, number: int) -> None:
        """Somebody tells the first host that another one is gone."""
        first = self.host(1)
        assert first.node is not None
        assert first.tasks is not None
        first.tasks.start_soon(first.node.mark, self.host(number).address, HostState.GONE)

    async def place(self, *numbers: int) -> None:
        self.order(*numbers)
        await self._pass(0.5)
        wanted = {self.host(number).address for number in numbers}
        await self.until(
            f"group 1 is at {sorted(wanted)}", lambda: self.voting(1) == wanted and self._placed()
        )

    def is_changing(self) -> bool:
        """Whether a joint change of group 1 is under way."""
        configurations = self.invariants.groups[1].configurations
        return bool(configurations[max(configurations)].outgoing)

    def is_settled(self, number: int) -> bool:
        """Whether a host's member of group 1 goes by the newest configuration, and no change is under way."""
        scheduler = self.host(number).scheduler
        group = None if scheduler is None else scheduler.groups.get(1)
        newest = max(self.invariants.groups[1].configurations)
        return group is not None and version_for_good(group) == newest

    def carries(self, number: int, *groups: GroupId) -> bool:
        """Whether a host has a copy of group 1, or of one of these."""
        return bool({*(groups or (1,))} & self._groups_of(self.host(number)))

    def part(self, *sides: tuple[int, ...]) -> None:
        """From now on only hosts of one side reach each other."""
        self.network.unblock_all()
        hosts = [[self.host(number) for number in side] for side in sides]
        pairs = [
            (a, b) for side in hosts for other in hosts if other is not side for a in side for b in other
        ]
        self.network.block(pairs)


@scene
async def groups_move_and_disks_are_lost(stage: FleetStage) -> None:
    """All that a reconciler ever does."""
    stage.clients.start()
    await stage.place(1, 2, 3)
    stage.order(1, 4, 5)
    await stage.wait(1.5)
    stage.order(3, 4, by=2)
    await stage.wait(4.0)
    await stage.place(2, 3, 4)
    await stage.until("all know that", lambda: all(map(stage.is_settled, (2, 3, 4))))
    stage.replace(stage.host(3), 0.1)
    await stage.wait(4.0)
    stage.order(5)
    await stage.see(lambda: stage.carries(5))
    late = stage.host(5)
    if late.alive:
        late.stop(power_lost=False)
    stage.order(2, by=2)
    await stage.wait(4.0)
    stage.network.block([(late, stage.host(2))])
    late.restart()
    await stage.wait(4.0)


@scene
async def a_half_gets_the_votes_that_its_learners_were_about_to_get(stage: FleetStage) -> None:
    """It is split off while the group grows from one copy to three. Nobody has said where it is to be."""
    first = stage.host(1)
    assert first.node is not None
    assert first.tasks is not None
    group = first.node.host.group(1)
    stage.order(1, 2, 3)
    await stage.see(lambda: stage.is_new(2) and stage.is_new(3) and len(group.members) == 3)
    await stage.wait(0.1)
    stage.halves.ask(first, group)
    await stage.see(lambda: bool(stage.halves.made))
    (half,) = stage.halves.made
    stage.expect(stage.voting(half) == {first.address})
    first.tasks.start_soon(partial(first.node.configure, paused=False))
    await stage.until("three vote in the half", lambda: len(stage.voting(half)) == 3)


@scene
async def a_copy_goes_that_others_united_while_its_host_was_away(stage: FleetStage) -> None:
    """The host is no member any more of the group that took in the other: nobody unites the two there."""
    await stage.place(1, 2, 3)
    left, right = sorted(stage.group_ids)
    first, third = stage.host(1), stage.host(3)
    assert first.scheduler is not None
    assert first.tasks is not None
    assert third.scheduler is not None
    groups, frozen = first.scheduler.groups, third.scheduler.groups[right]
    first.tasks.start_soon(stage.unions.unite, first, groups[left], groups[right])
    await stage.see(lambda: frozen.frozen)
    third.stop(power_lost=False)
    await stage.until("they are united", lambda: right in stage.merges.merged)
    stage.order(1, 2, 4)
    await stage.until("the host has no place", lambda: stage.voting(left) == {"h1:1", "h2:1", "h4:1"})
    third.restart()
    await stage.until("its copies are gone", lambda: third.ready and not stage.carries(3, left, right))


@scene
async def a_replica_that_stopped_during_a_merge_is_rebuilt(stage: FleetStage) -> None:
    """The replica that it was to take in goes with it."""
    await stage.place(1, 2, 3)
    left, right = sorted(stage.group_ids)
    first, third = stage.host(1), stage.host(3)
    groups, own = first.scheduler.groups, third.scheduler.groups
    first.tasks.start_soon(stage.unions.unite, first, groups[left], groups[right])
    await stage.see(lambda: own[right].frozen)
    failure = StoppedByScene("apply failed")
    failure.__cause__ = OSError("bad sector")
    third.scheduler.stop_group(own[left], failure)
    await stage.until("they are merged", lambda: right in stage.merges.merged)
    first.tasks.start_soon(partial(first.node.configure, paused=False))
    await stage.until("the other is deleted", lambda: third.ready and not stage.carries(3, right))
    await stage.until("it runs", lambda: stage.is_new(3) and len(stage.voting(left)) == 3)


@scene
async def a_replica_removed_just_before_a_merge_is_deleted(stage: FleetStage) -> None:
    """The merged group moves back to its host before the reconciler there gets to the old replica."""
    await stage.place(1, 2, 3)
    left, right = sorted(stage.group_ids)
    first, third = stage.host(1), stage.host(3)
    busy, groups = third.node.reconciler._busy, first.scheduler.groups
    busy.add(right)
    stage.order(1, 2, 4)
    await stage.until("it is removed", lambda: third.scheduler.groups[right].removed is not None)
    await stage.wait(3.0)
    first.tasks.start_soon(stage.unions.unite, first, groups[left], groups[right])
    await stage.until("they are merged", lambda: right in stage.merges.merged)
    await stage.wait(5.0)
    stage.order(1, 2, 3)
    await stage.until("the merged group is back", lambda: "h3:1" in stage.voting(left))
    busy.discard(right)
    await stage.until("the old replica is deleted", lambda: not stage.carries(3, right))


@scene
async def a_removed_copy_stays_until_others_know(stage: FleetStage) -> None:
    """They have not heard that the change is done, and may need its vote to learn of it."""
    await stage.place(1, 2, 3)
    stage.order(1, 2, 4)

    def is_removed() -> bool:
        return any(each.address == "h3:1" and each.role is Role.REMOVED for each in stage._newest(1).values())

    await stage.see(is_removed)
    await stage.see(lambda: not stage.is_changing())
    first, second, fourth = (stage.host(number) for number in (1, 2, 4))
    stage.network.block([(first, second), (first, fourth)])
    node = stage.host(3).node
    assert node is not None
    table = node.router.table
    await stage.see(lambda: all(each.address != "h3:1" for each in table.groups[1].members))
    await stage.wait(2.0)
    stage.expect(stage.carries(3))


@scene
async def a_change_that_is_not_over_costs_nobody_its_copy(stage: FleetStage) -> None:
    """The new voters know of it, but their answers get lost: what ends it still needs the old ones."""
    await stage.place(1, 2, 3)
    stage.order(1, 4, 5)
    await stage.see(stage.is_changing)
    first, *new = (stage.host(number) for number in (1, 4, 5))
    stage.network.block([(host, first) for host in new])
    await stage.wait(6.0)


@scene
async def a_group_does_not_go_to_a_host_that_is_away(stage: FleetStage) -> None:
    await stage.place(1, 2, 3)
    stage.host(2).stop(power_lost=False)
    await stage.wait(3.0)
    stage.order(2)
    await stage.wait(6.0)
    stage.expect(len(stage.voting(1)) == 3)


@scene
async def a_lost_member_stays_while_the_others_need_its_place(stage: FleetStage) -> None:
    """Of three, one is away and one lost its disk. Two members of which one answers would be no better."""
    await stage.place(1, 2, 3)
    stage.host(2).stop(power_lost=False)
    await stage.wait(3.0)
    stage.give_up(3)  # or its new folder would not be let in
    stage.replace(stage.host(3), 0.1)
    await stage.wait(8.0)
    stage.expect(stage.host(3).ready and len(stage.voting(1)) == 3)


@scene
async def an_order_that_was_taken_back_is_not_carried_out(stage: FleetStage) -> None:
    """Two hosts that are cut off with the group have the old table, and each other."""
    await stage.until("group 1 has a leader", lambda: stage.voting(1) == {"h1:1"})
    stage.order(4)
    node = stage.host(4).node
    assert node is not None
    await stage.until("it is heard", lambda: bool(node.router.table.groups[1].target))
    stage.part((1,), (4,), (2, 3, 5))
    await stage.wait(6.0)
    stage.order(2, 3, 5, by=2)
    await stage.wait(6.0)
    stage.part((1, 4), (2, 3, 5))
    await stage.wait(8.0)
    stage.expect(stage.voting(1) == {"h1:1"})


@scene
async def a_new_copy_votes_once_it_has_caught_up(stage: FleetStage) -> None:
    """Their hosts answer, but their disks stand still."""
    stage.clients.start()
    await stage.wait(6.0)
    stage.order(1, 4, 5)
    for _ in range(2):
        await stage.see(lambda: any(map(stage.is_new, (4, 5))))
        for number in filter(stage.is_new, (4, 5)):
            stage.host(number).disk_stuck_until = stage.world.now + 14.0
    await stage.wait(12.0)
    stage.expect(stage.voting(1) == {"h1:1"})


@scene
async def of_two_copies_one_votes(stage: FleetStage) -> None:
    stage.order(1, 2)
    await stage.wait(10.0)
    stage.expect(len(stage.voting(1)) == 1)


@scene
async def a_new_disk_takes_the_place_of_the_lost_one(stage: FleetStage) -> None:
    await stage.place(1, 2, 3)
    stage.replace(stage.host(3), 0.1)
    await stage.until("a copy is there again", lambda: stage.carries(3))


@scene
async def a_group_comes_and_goes(stage: FleetStage) -> None:
    """Who has it again is another member, and in the end the group does not know how often it has moved."""
    for numbers in ((1, 2, 3), (1, 4, 5)) * 3:
        await stage.place(*numbers)


@scene
async def a_lost_answer_is_not_asked_for_again(stage: FleetStage) -> None:
    """Whether the proposal was taken nobody knows; it must not be taken twice."""
    await stage.place(1, 2, 3)
    stage.clients.start()
    for _ in range(40):
        await stage.wait(0.1)
        stage.network.break_some(4)


@scene
async def a_wrong_way_is_no_wrong_answer(stage: FleetStage) -> None:
    """A table may send everything to a group that has other keys."""
    stage.clients.start()
    for number in (1, 2, 3):
        node = stage.host(number).node
        assert node is not None
        table = node.router.table
        vars(node.router)["find"] = lambda key, table=table: next(
            row for row in table.in_order() if key not in row.key_range
        )
    await stage.wait(4.0)
    for host in stage.hosts:
        if host.node is not None:
            vars(host.node.router).pop("find", None)


@scene
async def a_first_host_that_lost_its_disk_begins_nothing(stage: FleetStage) -> None:
    """It is started as on its first day: with an empty folder, and nobody to join."""
    await stage.place(1, 2, 3)
    stage.replace(stage.host(1), 0.1)
    first = stage.host(1)
    join, first.join = first.join, ()
    await stage.wait(8.0)
    stage.expect(first.alive and not stage.carries(1))
    first.stop(power_lost=False)
    first.join = join
    first.restart()
    await stage.until("it has its place again", lambda: stage.carries(1))
