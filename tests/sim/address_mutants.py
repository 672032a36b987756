"""Bugs to be planted in how hosts that moved are found, and how old folders and copies are found out."""

from __future__ import annotations

from collections.abc import Iterator

from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.replica import Replica
from multiraft.engine.peers import bindings, routes
from multiraft.engine.peers.greetings import Greetings
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.transport.starts import KnownStarts
from multiraft.types import MemberId, Role
from tests.sim.agreement_mutants import FOCUS, SHOWN_BY
from tests.sim.mutants import planted, replaced

__all__ = ["FOCUS", "SHOWN_BY"]

SHOWN_BY |= {
    "members_that_were_never_heard_are_not_looked_for": (
        "members_that_never_heard_each_other_meet_where_they_have_moved"
    ),
    "no_group_tells_another_who_has_moved": (
        "members_meet_also_where_another_group_was_told_that_they_have_moved"
    ),
    "answers_go_to_listed_addresses": "answers_reach_members_wherever_their_hosts_are",
    "members_are_not_dialed_where_they_speak_from": "a_learner_answers_its_leader_where_that_has_moved",
    "who_is_not_listed_is_where_it_was_first": "a_blank_member_answers_its_leader_where_that_has_moved",
    "whom_a_joint_change_removes_is_not_looked_for": (
        "a_joint_change_ends_by_the_vote_of_whom_it_removes_wherever_that_is"
    ),
    "who_asks_to_join_is_not_greeted": "a_blank_member_is_heard_though_it_was_added_where_its_host_was",
    "groups_are_told_apart_by_their_ids_alone": "who_was_told_of_other_hosts_is_in_another_group",
    "copies_are_heard": "a_copy_is_not_heard_beside_its_original",
    "old_folders_are_heard": "a_folder_that_is_older_than_its_host_is_refused",
}


@planted
def members_that_were_never_heard_are_not_looked_for() -> Iterator[None]:
    """Only hosts that spoke in a group before are found where they have moved."""
    with replaced(Greetings, "greet", lambda *_: None):
        yield


@planted
def no_group_tells_another_who_has_moved() -> Iterator[None]:
    """Members that were never heard are looked for only where no group lists anybody."""
    with replaced(Routes, "_has_moved", lambda *_: False):
        yield


@planted
def answers_go_to_listed_addresses() -> Iterator[None]:
    """Whoever answers there: which host a member is at home on does not matter."""
    with replaced(Routes, "_home", lambda _self, _group, _member, listed: listed):
        yield


@planted
def members_are_not_dialed_where_they_speak_from() -> Iterator[None]:
    """Only pulses tell where a host has moved, and they are not sent while it believes in a session."""
    with replaced(Sender, "meet", lambda *_: None):
        yield


@planted
def who_is_not_listed_is_where_it_was_first() -> Iterator[None]:
    """A blank member answers its leader where that was when it spoke first."""
    with replaced(Routes, "follow", lambda *_: None):
        yield


@planted
def whom_a_joint_change_removes_is_not_looked_for() -> Iterator[None]:
    """Nor is its word held against its host: as if it did not vote until the change is over."""

    def has_say(self: Replica, member_id: MemberId) -> bool:
        member = self.membership.members.get(member_id)
        return member is not None and member.role is not Role.REMOVED

    with (
        replaced(Replica, "has_say", has_say),
        replaced(bindings, "has_say_in", has_say),
        replaced(routes, "has_say_in", has_say),
    ):
        yield


@planted
def who_asks_to_join_is_not_greeted() -> Iterator[None]:
    """A blank member waits at the address that it was added under."""
    with replaced(Greetings, "answer", lambda *_: None):
        yield


@planted
def groups_are_told_apart_by_their_ids_alone() -> Iterator[None]:
    """Hosts that were given different lists take each other's words."""
    with replaced(Membership, "generation", lambda _: 0):
        yield


@planted
def copies_are_heard() -> Iterator[None]:
    """A host is who it was, wherever it runs and whoever else says so."""
    with replaced(KnownStarts, "refusal", lambda *_: None):
        yield


@planted
def old_folders_are_heard() -> Iterator[None]:
    """A host is who it was, though its folder knows nothing of its last start."""
    with replaced(KnownStarts, "refusal", lambda *_: None):
        yield
