"""Planted bugs in how groups divide. Each has a scene in split_scenes.py that comes out wrong."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import attrs

from multiraft.engine.environment import MemoryDeparted
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.host.halves import Halves, _Birth
from multiraft.engine.liveness import elections
from multiraft.engine.liveness.elections import Elections
from multiraft.engine.membership.founders import Founders
from multiraft.engine.membership.splits import Splits
from multiraft.engine.snapshots import send
from multiraft.errors import GroupExists
from multiraft.interfaces import SnapshotFile
from multiraft.messages import Hello, HostMessage, Message, MessageType
from multiraft.types import GroupId
from tests.sim.address_mutants import SHOWN_BY
from tests.sim.members import Unheard
from tests.sim.mutants import planted, replaced

__all__ = ["SHOWN_BY"]

SHOWN_BY |= {
    "messages_make_members_of_new_halves": "only_the_log_of_the_old_group_makes_a_member",
    "early_votes_are_not_answered": "a_vote_that_is_asked_for_early_is_given_when_the_half_is_there",
    "whatever_comes_early_is_kept": "a_vote_that_is_asked_for_early_is_given_when_the_half_is_there",
    "who_left_a_new_half_is_made_again": "a_member_that_left_is_not_made_again",
    "snapshots_overtake_new_halves": "one_lost_disk_loses_no_half",
    "snapshots_from_before_a_split_are_not_sent": "one_lost_disk_loses_no_half",
    "no_state_is_kept_from_before_a_split": "a_half_gets_the_vote_of_a_member_that_needs_a_snapshot",
    "missed_splits_leave_no_member": "one_lost_disk_loses_no_half",
    "a_new_half_is_in_the_log_before_its_state": "power_fails_while_a_group_divides",
    "founders_of_halves_are_not_asked": "a_half_that_moved_away_is_forgotten",
    "an_old_group_is_deleted_before_its_half_is_in_the_log": "a_group_is_deleted_here_while_it_divides",
}


@planted
def messages_make_members_of_new_halves() -> Iterator[None]:
    """Whoever is asked for a vote in a group that it lacks becomes a member of it."""
    real = Elections.stray

    def stray(self: Elections, peer: Hello, group_id: GroupId, generation: int, message: HostMessage) -> None:
        real(self, peer, group_id, generation, message)
        if type(message) is Message:
            halves: Any = vars(self._host)["splits"].births
            meta = GroupMeta(message.to, generation)
            with suppress(GroupExists):  # whoever asks may ask again while the group is being made
                halves.registry.create_groups({group_id: (None, meta)}, Unheard())

    with replaced(Elections, "stray", stray):
        yield


@planted
def early_votes_are_not_answered() -> Iterator[None]:
    """What was asked before the group was here never reaches it."""
    real = Elections.created

    def created(self: Elections, groups: Iterable[Group], **rest: Any) -> None:
        self._strays.clear()
        real(self, groups, **rest)

    with replaced(Elections, "created", created):
        yield


@planted
def whatever_comes_early_is_kept() -> Iterator[None]:
    """The last message waits for the group, whether it asks for a vote or not."""
    with replaced(elections, "_VOTES", tuple(MessageType)):
        yield


@planted
def who_left_a_new_half_is_made_again() -> Iterator[None]:
    """A restart replays the split, and nobody remembers that the member was deleted."""
    real = Halves.__init__

    def init(self: Halves, *arguments: Any) -> None:
        real(self, *arguments)
        self.env = attrs.evolve(self.env, departed=MemoryDeparted())

    with replaced(Halves, "__init__", init):
        yield


@planted
def snapshots_overtake_new_halves() -> Iterator[None]:
    """A group is captured from behind its split while the new half has committed nothing."""
    with replaced(Splits, "holds", lambda *_: False):
        yield


@planted
def no_state_is_kept_from_before_a_split() -> Iterator[None]:
    """A machine without files has nothing for a member that lags."""
    with replaced(Splits, "wants_reserve", lambda *_: False):
        yield


@planted
def snapshots_from_before_a_split_are_not_sent() -> Iterator[None]:
    """Only one from behind the last change of members will do: a split is one, too."""
    real = send.sendable

    def sendable(group: Group) -> SnapshotFile | None:
        file = real(group)
        return None if file is None or file.snapshot.index < group.membership.version else file

    with replaced(send, "sendable", sendable):
        yield


@planted
def missed_splits_leave_no_member() -> Iterator[None]:
    """Who gets a snapshot from behind a split never has a member of the new half."""
    with replaced(Splits, "look", lambda *_: None):
        yield


@planted
def founders_of_halves_are_not_asked() -> Iterator[None]:
    """Who has its part is known from the new group's log alone, if that is still here."""
    with replaced(Founders, "ask", lambda *_: None):
        yield


@planted
def a_new_half_is_in_the_log_before_its_state() -> Iterator[None]:
    """The batch that makes the group goes first, the file that it stands on later."""
    real = _Birth.go_on

    def go_on(self: _Birth) -> None:
        written = self._written
        self._written = lambda *_: None  # type: ignore[method-assign]  # it has been called
        real(self)
        written(None, None)

    with replaced(_Birth, "go_on", go_on):
        yield


@planted
def an_old_group_is_deleted_before_its_half_is_in_the_log() -> Iterator[None]:
    """With its log goes the split, which was to be carried out once more after a power cut."""
    with replaced(Halves, "finish_first", lambda *_: False):
        yield
