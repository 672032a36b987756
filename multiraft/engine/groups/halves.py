"""How a group divides, as its log has it: what is asked for, and what its members remember of it.

The new group has a random generation, so that two of them that were given one id never mix. What a group
remembers of one that was split off it, it remembers until each founder has its member there: a host that
missed the split, as it got a snapshot from behind it, makes its member by that (membership/splits.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Final

import attrs

from multiraft.types import GroupId, Index, MemberId

SPLITS_SINCE: Final = 2
"""The format of changes and lists of members that have any of this (formats.py)."""

HALF_INDEX: Final = 2
"""What the durable machine of a new half may write as its `applied_index`, in place of the split's index."""

HALVES_MAX: Final = 64
"""Groups split off one group that it remembers. With so many of them it divides no more."""


NOT_AT_WORK: Final = "the group that was split off last is not at work yet"
NOT_EVERYWHERE: Final = "groups that were split off are not on all hosts yet"
AWAITS_ITS_PART: Final = "a member that is to go is about to get its part of a group that was split off"
"""Refusals that are over in a moment, if all goes well."""


@attrs.frozen
class Split:
    """What a group is asked to do."""

    group: GroupId
    """The new one's id."""
    generation: int
    request: bytes
    """For the state machine."""
    at: bytes | None = None
    """Where its keys are divided, if the group is for a range of them."""

    @classmethod
    def decoded(cls, row: Sequence[Any]) -> Split:
        group, generation, request, at = row
        return cls(int(group), int(generation), bytes(request), None if at is None else bytes(at))


@attrs.frozen
class Half:
    """A group that was split off."""

    index: Index
    """Of the split, in the old group's log. There the new one's begins: what a state says of indexes stays
    true of both halves, and nothing in either is ever marked with one twice."""
    group: GroupId
    generation: int
    founders: tuple[MemberId, ...]
    """Its first members, by their ids in both groups, without those that the old group has removed."""

    @classmethod
    def decoded(cls, row: Sequence[Any]) -> Half:
        index, group, generation, founders = row
        return cls(int(index), int(group), int(generation), tuple(int(each) for each in founders))

    def without(self, members: AbstractSet[MemberId]) -> Half:
        """After the old group has removed `members`."""
        return attrs.evolve(self, founders=tuple(each for each in self.founders if each not in members))
