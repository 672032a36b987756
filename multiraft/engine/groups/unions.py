"""How a group is taken into another, its left neighbour, as the logs of both have it.

The right group is *frozen* first: what its log has behind that reaches no state machine. Then the left group
takes it in, or is changed in some other way, and the right one is thawed. An attempt is named by the version
of the left group's members: whatever changes those next decides it (membership/merges.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, ClassVar, Final

import attrs

from multiraft.errors import MembershipRejected
from multiraft.types import GroupId, Index, KeyRange, MemberId, Term

UNIONS_SINCE: Final = 3
"""The format of changes and lists of members that have any of this (formats.py)."""

UNIONS_MAX: Final = 64
"""Groups taken into one group that it remembers. With so many of them it takes in no more."""

FROZEN: Final = "the group is about to be taken into another"
NOT_DONE_WITH: Final = "groups that were split off, or taken in, are not settled on all hosts yet"
TAKES_IN: Final = "a member that is to go has still to take in a group"
LEFT_IS_BEHIND: Final = "the other group has not caught up at the leader"
NOT_TAKEN_IN: Final = "the other group was changed first, or a host did not answer in time"
MANY_MERGES: Final = "too many groups of this host are being merged"
"""Refusals that are over in a moment, if all goes well."""


@attrs.frozen
class Freeze:
    """The right group is to be frozen, for a left one at a version."""

    KIND: ClassVar[int] = 0
    left: GroupId
    generation: int
    """Of the left group."""
    version: Index
    members: tuple[MemberId, ...]
    """Those of the left group at that version. Only a host that still has one of them can tell whether the
    right group was taken in."""
    index: Index = 0
    """Where it is in the right group's log; filled in there."""


@attrs.frozen
class Thaw:
    """The right group goes on by itself: the left one was changed, and has not taken it in."""

    KIND: ClassVar[int] = 1


@attrs.frozen
class Unite:
    """The left group is to take in the right one, up to where that was frozen."""

    KIND: ClassVar[int] = 2
    group: GroupId
    generation: int
    index: Index
    """Of the freeze, in the right group's log."""
    term: Term
    keys: KeyRange | None
    """Those of the right group."""


@attrs.frozen
class Gone:
    """The host of `member`, of the left group, has deleted what it had of the right one."""

    KIND: ClassVar[int] = 3
    group: GroupId
    member: MemberId


Merging = Freeze | Thaw | Unite | Gone


@attrs.frozen
class Union:
    """A group that was taken in."""

    index: Index
    """Of the union, in the left group's log."""
    group: GroupId
    generation: int
    frozen: Index
    """Where its own log was frozen."""
    members: tuple[MemberId, ...]
    """Of the left group: those whose hosts may still have the right one."""

    @classmethod
    def decoded(cls, row: Sequence[Any]) -> Union:
        index, group, generation, frozen, members = row
        return cls(int(index), int(group), int(generation), int(frozen), tuple(map(int, members)))


def without(unions: Iterable[Union], members: AbstractSet[MemberId]) -> tuple[Union, ...]:
    """Unions that other members than these have still to be done with."""
    rest = ((each, tuple(id_ for id_ in each.members if id_ not in members)) for each in unions)
    return tuple(attrs.evolve(each, members=left) for each, left in rest if left)


def keys_of(row: Sequence[Any] | None) -> KeyRange | None:
    """A range as `attrs.astuple` gave it."""
    if row is None:
        return None
    start, end = row
    return KeyRange(bytes(start), None if end is None else bytes(end))


def freeze_of(row: Sequence[Any]) -> Freeze:
    left, generation, version, members, index = row
    return Freeze(int(left), int(generation), int(version), tuple(map(int, members)), int(index))


def merging_of(row: Sequence[Any] | None) -> Merging | None:
    """What `row_of` made a row of. Raises: ValueError, TypeError."""
    if row is None:
        return None
    kind, *fields = row
    if kind == Freeze.KIND:
        return freeze_of(fields)
    if kind == Thaw.KIND:
        return Thaw()
    if kind == Unite.KIND:
        group, generation, index, term, keys = fields
        return Unite(int(group), int(generation), int(index), int(term), keys_of(keys))
    if kind == Gone.KIND:
        group, member = fields
        return Gone(int(group), int(member))
    raise ValueError(f"{kind!r} is no part of a merge")


def row_of(merging: Merging | None) -> tuple[Any, ...] | None:
    return None if merging is None else (merging.KIND, *attrs.astuple(merging))


def joined(left: KeyRange | None, right: KeyRange | None) -> KeyRange | None:
    """The keys of two neighbours. Raises: MembershipRejected when they are none."""
    if left is None and right is None:
        return None
    if left is None or right is None or left.end is None or left.end != right.start:
        raise MembershipRejected("the keys of the other group do not begin where those of this one end")
    return KeyRange(left.start, right.end)
