"""Planted bugs in how members come and go. Each has a scene in member_scenes.py that comes out wrong."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Membership
from multiraft.engine.membership.conf_change import ConfChanges
from multiraft.engine.raft import steady, terms
from multiraft.engine.raft.failures import ConfChangeRefused
from multiraft.engine.raft.state import State
from multiraft.engine.scheduler import fast_path
from multiraft.messages import ConfChange, Message, MessageType, Run
from multiraft.types import Index, MemberId, Term
from tests.sim.mutants import planted, replaced
from tests.sim.rest_mutants import SHOWN_BY

__all__ = ["SHOWN_BY"]

SHOWN_BY |= {
    "a_change_that_a_snapshot_brought_counts_again": (
        "a_change_that_waits_for_a_worker_does_not_undo_a_snapshot"
    ),
    "who_was_forgotten_may_come_back": "a_late_request_does_not_bring_back_who_was_forgotten",
    "who_caught_up_is_not_handed_the_lead": "leadership_goes_to_a_member_that_lags_once_it_has_caught_up",
    "leaders_of_lower_terms_are_ignored": "who_missed_all_changes_hears_its_leader",
}

_FROM_LEADER = (MessageType.HEARTBEAT, MessageType.APP, MessageType.COMMIT)


@planted
def leaders_of_lower_terms_are_ignored() -> Iterator[None]:
    """A leader never hears of the terms at which a member stands that does not know it (Figure 3.1)."""
    real = terms._meet_lower_term

    def meet(state: State, message: Message) -> None:
        if message.type not in _FROM_LEADER:
            real(state, message)

    with replaced(terms, "_meet_lower_term", meet):
        yield


@planted
def a_change_that_a_snapshot_brought_counts_again() -> Iterator[None]:
    """It waited for a worker while the core took a snapshot from behind it, and the configuration there."""
    real = ConfChanges.apply

    def apply(self: ConfChanges, group: Group, run: Run) -> str | None:
        reason = real(self, group, run)
        if reason is None and run.last < group.raft.first_index:
            with suppress(ConfChangeRefused):
                group.raft.apply_conf_change(ConfChange.decode(run.payloads[0]))
        return reason

    with replaced(ConfChanges, "apply", apply):
        yield


@planted
def who_was_forgotten_may_come_back() -> Iterator[None]:
    """Members are forgotten, and not that their ids are spent."""
    real = Membership.changed

    def changed(self: Membership, change: Change, index: Index = 0) -> Membership:
        return attrs.evolve(real(self, change, index), spent=0)

    with replaced(Membership, "changed", changed):
        yield


@planted
def who_caught_up_is_not_handed_the_lead() -> Iterator[None]:
    """The short way of an acknowledgement does not look whether somebody waits for it to take over."""

    def acknowledge(state: State, member: MemberId, term: Term, index: Index) -> bool | None:
        transferee, state.lead_transferee = state.lead_transferee, 0
        rose = steady.acknowledge(state, member, term, index)
        state.lead_transferee = transferee
        return rose

    with replaced(fast_path, "acknowledge", acknowledge):
        yield
