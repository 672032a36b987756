"""Bugs to be planted in how a cluster moves its groups and finds its keys. Each has to break a rule."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import attrs
import cbor2

from multiraft.cluster.bootstrap.homes import Home
from multiraft.cluster.control import reconciler
from multiraft.cluster.control.reconciler import Reconciler
from multiraft.cluster.machine import standing
from multiraft.cluster.machine.machines import Guarded
from multiraft.cluster.machine.standing import is_member, leads, stamp
from multiraft.cluster.model import moves
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.cluster.planning import planner
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import as_keeper
from multiraft.engine.groups.members import Membership
from multiraft.engine.host import host as host_module
from multiraft.testing.simulator.node import HERE
from multiraft.types import Entry, GroupId, Member, MemberId
from tests.sim.mutants import replaced

FLEET_MUTANTS: dict[str, Callable[[], AbstractContextManager[None]]] = {}

SHOWN_BY: dict[str, str] = {
    "copies_go_before_their_successors_are_there": "a_group_does_not_go_to_a_host_that_is_away",
    "copies_go_before_all_voters_know": "a_removed_copy_stays_until_others_know",
    "changes_under_way_count_as_done": "a_change_that_is_not_over_costs_nobody_its_copy",
    "voters_go_while_others_are_silent": "a_group_does_not_go_to_a_host_that_is_away",
    "lost_members_go_while_others_are_silent": "a_lost_member_stays_while_the_others_need_its_place",
    "orders_are_not_looked_up_again": "an_order_that_was_taken_back_is_not_carried_out",
    "new_copies_vote_before_they_have_caught_up": "a_new_copy_votes_once_it_has_caught_up",
    "keys_are_not_checked": "a_wrong_way_is_no_wrong_answer",
    "lost_answers_are_asked_for_again": "a_lost_answer_is_not_asked_for_again",
    "new_folders_take_no_place": "a_new_disk_takes_the_place_of_the_lost_one",
    "halves_get_no_target": "a_half_gets_the_votes_that_its_learners_were_about_to_get",
    "an_even_number_votes": "of_two_copies_one_votes",
    "hosts_have_ids_of_their_own": "a_group_comes_and_goes",
    "removed_members_stay_listed": "a_group_comes_and_goes",
    "who_begins_alone_does_not_listen": "a_first_host_that_lost_its_disk_begins_nothing",
}
"""The scene of `fleet_scenes.py` that is about each."""


def planted(bug: Callable[[], Iterator[None]]) -> None:
    FLEET_MUTANTS[bug.__name__] = contextmanager(bug)


async def _remove(self: Reconciler, group: Group) -> None:
    await self._host.remove_group(group.id)


@planted
def copies_go_before_their_successors_are_there() -> Iterator[None]:
    """A host deletes its copy once the target doesn't name it."""
    before = Reconciler._job

    def job(self: Reconciler, group_id: GroupId) -> Any:
        own, row = self.own, self._router.table.groups.get(group_id)
        group = self._host.groups.get(group_id)
        unnamed = own is not None and row is not None and row.target and own.number not in row.target
        if unnamed and group is not None and is_member(group) and not leads(group):
            return lambda: _remove(self, group)
        return before(self, group_id)

    with replaced(Reconciler, "_job", job):
        yield


@planted
def copies_go_before_all_voters_know() -> Iterator[None]:
    """The table says that the member here was removed, and that is that."""

    async def delete(self: Reconciler, _: GroupRow, group: Group) -> None:
        await _remove(self, group)

    with replaced(Reconciler, "_delete", delete):
        yield


@planted
def changes_under_way_count_as_done() -> Iterator[None]:
    """Those that a joint change removes delete their copies before it is over."""
    with replaced(reconciler, "is_settled", lambda _: True), replaced(standing, "is_settled", lambda _: True):
        yield


@planted
def voters_go_while_others_are_silent() -> Iterator[None]:
    """Whoever votes counts as heard."""

    def next_step(
        members: Sequence[Member],
        places: Mapping[MemberId, int],
        target: Sequence[int],
        ready: Set[MemberId],
        gone: Set[int],
        crowding: Callable[[Sequence[int]], int],
    ) -> object:
        voting = {each.id for each in members if each.role.value == "voter"} if ready else set()
        return moves.next_step(members, places, target, ready | voting, gone, crowding)

    with replaced(reconciler, "next_step", next_step):
        yield


@planted
def lost_members_go_while_others_are_silent() -> Iterator[None]:
    """Whoever says that its data was lost is removed."""

    async def forget(_: Reconciler, group: Group, arguments: Any) -> None:
        if arguments[0] in group.members:
            with as_keeper():
                await group.remove_member(arguments[0])

    with replaced(Reconciler, "forget", forget):
        yield


@planted
def orders_are_not_looked_up_again() -> Iterator[None]:
    """A host that is cut off acts on the table that it has."""

    async def read_barrier(_: Group) -> None:
        pass

    with replaced(Group, "read_barrier", read_barrier):
        yield


@planted
def new_copies_vote_before_they_have_caught_up() -> Iterator[None]:
    """Who answers has all there is, and has had it for long."""
    ask = Reconciler._ask

    async def answers(self: Reconciler, group: Group, *asked: Any) -> Any:
        found = await ask(self, group, *asked)
        return {id_: each._replace(applied=1 << 60) for id_, each in found.items()}

    def mark(self: Reconciler, group: Group, _: object) -> None:
        self._marks[group.id] = reconciler.Mark(-1e9, 0, stamp(group)[1])

    with replaced(Reconciler, "_ask", answers), replaced(Reconciler, "_mark", mark):
        yield


@planted
def keys_are_not_checked() -> Iterator[None]:
    """Whatever a host is asked for by its key, its group takes for its own."""

    def apply(self: Guarded, entries: Sequence[Entry]) -> Sequence[object]:
        return self.machine.apply([attrs.evolve(each, data=cbor2.loads(each.data)[2]) for each in entries])

    def query(self: Guarded, request: Any) -> object:
        return self.machine.query(request[1]) if type(request) is tuple else request.run(self.query)

    with replaced(Guarded, "apply", apply), replaced(Guarded, "query", query):
        yield


@planted
def lost_answers_are_asked_for_again() -> Iterator[None]:
    """A proposal goes to the next host, though the one before may have taken it."""
    at_key = Router.at_key

    async def again(self: Router, key: bytes, verb: str, arguments: object, **how: bool) -> Any:
        return await at_key(self, key, verb, arguments, **how | {"again": True})

    with replaced(Router, "at_key", again):
        yield


@planted
def new_folders_take_no_place() -> Iterator[None]:
    """A host that lost its data is another one, and nobody gives it what it had."""
    register = Table.register

    def alone(self: Table, id_: int, address: str, zone: str) -> int:
        targets = {row.id: row.target for row in self.groups.values()}
        number = register(self, id_, address, zone)
        for group, target in targets.items():
            self.groups[group] = attrs.evolve(self.groups[group], target=target)
        return number

    with replaced(Table, "register", alone):
        yield


@planted
def halves_get_no_target() -> Iterator[None]:
    """One that begins with a single voter keeps that."""
    with replaced(planner._Planner, "adopt", lambda _: None):
        yield


@planted
def an_even_number_votes() -> Iterator[None]:
    """Of two copies, the loss of either stops the group."""
    with replaced(moves, "voters_for", lambda hosts: hosts):
        yield


@planted
def who_begins_alone_does_not_listen() -> Iterator[None]:
    """The cluster that it was in cannot tell it that."""

    async def listen(*_: object) -> None:
        pass

    with replaced(Home, "listen", listen):
        yield


@planted
def hosts_have_ids_of_their_own() -> Iterator[None]:
    """A host's members are told apart by what the group is at, and not by chance."""
    with replaced(host_module, "pick_id", lambda spent=0: spent + 1 + HERE.get().number):
        yield


@planted
def removed_members_stay_listed() -> Iterator[None]:
    """The cluster changes members, and nobody is ever forgotten."""
    with replaced(Membership, "forgettable", 0):
        yield
