"""Planted bugs in how groups are merged. Each has a scene in merge_scenes.py that comes out wrong."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import attrs

from multiraft.engine.environment import MemoryDeparted
from multiraft.engine.groups import members
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Membership
from multiraft.engine.groups.unions import Freeze, Thaw, Unite
from multiraft.engine.host.unions import _Ending
from multiraft.engine.membership.merges import DRIVER_TIMEOUTS, Merges
from multiraft.engine.membership.splits import Splits
from multiraft.engine.membership.witnesses import Testimony, Witnesses
from multiraft.engine.queues.apply_job import Work
from multiraft.engine.scheduler.requests import Requests
from tests.sim.mutants import FOCUS, planted, replaced
from tests.sim.split_mutants import SHOWN_BY

__all__ = ["SHOWN_BY"]

SHOWN_BY |= {
    "what_follows_a_freeze_is_applied": "what_waits_for_a_leader_comes_behind_a_freeze",
    "frozen_groups_answer_reads": "two_hosts_hear_late_of_a_union",
    "frozen_groups_rest": "a_leader_that_hears_nothing_of_the_left_group_hands_over",
    "frozen_groups_keep_their_leader": "a_leader_that_hears_nothing_of_the_left_group_hands_over",
    "a_left_member_that_is_gone_is_waited_for": "a_leader_without_the_left_group_hands_over_sooner",
    "hosts_recall_nothing_of_left_members": "the_left_group_is_elsewhere_when_the_thaw_is_due",
    "what_spares_a_group_is_not_written": "the_left_group_is_elsewhere_when_the_thaw_is_due",
    "a_freeze_that_comes_late_finds_no_witness": "the_left_group_is_elsewhere_when_the_freeze_comes",
    "removed_members_know_what_was_taken_in": "removed_left_members_have_forgotten_a_union",
    "a_majority_with_the_freeze_is_enough": "a_host_that_lacks_the_freeze_prevents_a_merge",
    "unions_take_any_version": "a_union_comes_late",
    "thaws_take_any_version": "a_thaw_comes_late",
    "another_version_is_enough_to_thaw": "a_leader_whose_left_member_lags_decides_nothing",
    "groups_are_thawed_by_the_clock": "two_hosts_hear_late_of_a_union",
    "a_right_member_that_lives_was_not_taken_in": "right_members_are_back_after_a_restart",
    "frozen_groups_are_captured": "right_members_are_back_after_a_restart",
    "a_union_is_forgotten_when_one_host_is_done": "two_hosts_miss_a_union",
    "snapshots_do_not_say_what_was_taken_in": "two_hosts_miss_a_union",
    "who_gets_a_snapshot_keeps_what_it_took_in": "two_hosts_miss_a_union",
    "groups_are_taken_in_before_they_have_caught_up": "a_host_hears_of_the_union_first",
    "nobody_notes_what_was_taken_in": "a_half_that_was_taken_in_is_not_made_again",
    "a_right_group_goes_before_the_left_state_is_durable": "a_half_is_taken_back_and_power_fails",
}


FOCUS["proposals_follow_a_freeze"] = {
    "faults": ("stall",),
    "fault_s": 10,
    "hosts": 3,
    "groups": 3,
    "operation_every_s": 0.01,
    "latency_s": 0.03,
    "pre_vote": True,
    "max_inflight_messages": 1,
    "max_message_bytes": 1 << 20,
    "merge_every_s": 0.05,
    "change_every_s": 0.0,
    "lossy": False,
}


@planted
def proposals_follow_a_freeze() -> Iterator[None]:
    """Leaders take them until they have applied it. They go back into line, behind others that came later."""
    with replaced(Merges, "_hold", lambda *_: None):
        yield


@planted
def what_follows_a_freeze_is_applied() -> Iterator[None]:
    """The machine of a group that is about to be taken into another is fed as ever."""
    real = Work.__init__

    def init(self: Work, *arguments: Any, frozen: bool = False, **rest: Any) -> None:  # noqa: ARG001
        real(self, *arguments, **rest)

    with replaced(Work, "__init__", init):
        yield


@planted
def frozen_groups_answer_reads() -> Iterator[None]:
    """A majority confirms its leader, so the state seems to be the newest. It may be in another group."""
    real = Requests.ask

    def ask(self: Requests, group: Group) -> None:
        frozen, group.frozen = group.frozen, False
        real(self, group)
        group.frozen = frozen

    with replaced(Requests, "ask", ask):
        yield


@planted
def frozen_groups_rest() -> Iterator[None]:
    """Their logs have nothing under way, so their leaders seem to have no business."""
    real = Merges.tick

    def tick(self: Merges) -> None:
        frozen, self.frozen = self.frozen, {}
        real(self)
        self.frozen = frozen

    with replaced(Merges, "tick", tick):
        yield


@planted
def frozen_groups_keep_their_leader() -> Iterator[None]:
    """Also one that will never see what came of the attempt."""
    with replaced(Merges, "_hand_over", lambda *_: None):
        yield


@planted
def a_left_member_that_is_gone_is_waited_for() -> Iterator[None]:
    """For as long as one that lags."""
    real = Merges._hand_over

    def hand_over(self: Merges, right: Group, attempt: Any, _: int) -> None:
        real(self, right, attempt, DRIVER_TIMEOUTS)

    with replaced(Merges, "_hand_over", hand_over):
        yield


@planted
def hosts_recall_nothing_of_left_members() -> Iterator[None]:
    """What a member has seen goes with it."""
    with replaced(Witnesses, "recall", lambda *_: None):
        yield


@planted
def what_spares_a_group_is_not_written() -> Iterator[None]:
    """A host knows that a frozen group was not taken in, until it restarts."""

    def write(_: Witnesses, right: Group, spared: int) -> None:
        right.meta = attrs.evolve(right.meta, spared=spared)

    with replaced(Witnesses, "_write", write):
        yield


@planted
def a_freeze_that_comes_late_finds_no_witness() -> Iterator[None]:
    """Only groups that are frozen already hear what a member has seen that goes."""
    real = Witnesses.recall

    def recall(self: Witnesses, *arguments: Any) -> None:
        real(self, *arguments)
        self._recalled.clear()

    with replaced(Witnesses, "recall", recall):
        yield


@planted
def removed_members_know_what_was_taken_in() -> Iterator[None]:
    """They go by the members that their removal has made."""
    with replaced(Testimony, "is_whole", property(lambda _: True)):
        yield


@planted
def a_majority_with_the_freeze_is_enough() -> Iterator[None]:
    """The left group is asked to unite when the freeze is committed."""
    with replaced(Merges, "_is_everywhere", lambda _, right, index: right.raft.committed >= index):
        yield


@planted
def unions_take_any_version() -> Iterator[None]:
    """A union does not expect the version that the right group was frozen for."""
    real = Membership.changed

    def changed(self: Membership, change: Change, index: int = 0) -> Membership:
        if isinstance(change.merging, Unite):
            change = attrs.evolve(change, expected=None)
        return real(self, change, index)

    with replaced(Membership, "changed", changed):
        yield


@planted
def thaws_take_any_version() -> Iterator[None]:
    """A thaw does not expect the version that the freeze has made."""
    real = Membership.changed

    def changed(self: Membership, change: Change, index: int = 0) -> Membership:
        if isinstance(change.merging, Thaw):
            change = attrs.evolve(change, expected=None)
        return real(self, change, index)

    with replaced(Membership, "changed", changed):
        yield


@planted
def another_version_is_enough_to_thaw() -> Iterator[None]:
    """The left group here has not the version that the freeze names: so it has gone on, or so it seems."""

    def is_left_alone(self: Merges, _: Any, freeze: Any) -> bool:
        left = self._host.groups.get(freeze.left)
        return left is not None and left.membership.version != freeze.version

    with replaced(Merges, "_is_left_alone", is_left_alone):
        yield


@planted
def groups_are_thawed_by_the_clock() -> Iterator[None]:
    """A leader that has waited for a heartbeat interval gives up, and does not ask the left group."""
    real = Merges._is_left_alone

    def is_left_alone(self: Merges, right: Group, freeze: Freeze) -> bool:
        waited_s = self._host.clock.now() - self.frozen[right].since
        return waited_s >= self._patience_s or real(self, right, freeze)

    with replaced(Merges, "_is_left_alone", is_left_alone):
        yield


@planted
def a_right_member_that_lives_was_not_taken_in() -> Iterator[None]:
    """A later version of the left group is enough to thaw, whatever that says it took in."""
    with replaced(Membership, "has_taken", lambda *_: False):
        yield


@planted
def frozen_groups_are_captured() -> Iterator[None]:
    """Snapshots are taken of them as ever, also of a machine that has given its state away."""
    real = Splits.holds

    with replaced(Splits, "holds", lambda self, group: group.membership.frozen is None and real(self, group)):
        yield


@planted
def a_union_is_forgotten_when_one_host_is_done() -> Iterator[None]:
    """The first one that has deleted the right group speaks for all."""
    with replaced(members, "without", lambda *_: ()):
        yield


@planted
def snapshots_do_not_say_what_was_taken_in() -> Iterator[None]:
    """Whoever gets one knows nothing of unions before it."""
    real = Membership.encode

    with replaced(Membership, "encode", lambda self: real(attrs.evolve(self, unions=()))):
        yield


@planted
def who_gets_a_snapshot_keeps_what_it_took_in() -> Iterator[None]:
    """The right group's member lives on where the union came with a snapshot."""
    with replaced(Merges, "look", lambda *_: None):
        yield


@planted
def groups_are_taken_in_before_they_have_caught_up() -> Iterator[None]:
    """The left machine takes over what the right one has just then."""
    with replaced(Merges, "has_reached", lambda *_: True):
        yield


@planted
def nobody_notes_what_was_taken_in() -> Iterator[None]:
    """The log of a group that was taken in is deleted, and a restart knows nothing of it."""
    with replaced(MemoryDeparted, "merge", lambda *_: None):
        yield


@planted
def a_right_group_goes_before_the_left_state_is_durable() -> Iterator[None]:
    """Its log is deleted as soon as the left group's machine has its state."""

    def look(self: _Ending) -> None:
        if self.left is None or self.left.applied >= self._index:
            self.delete()

    with replaced(_Ending, "look", look):
        yield
