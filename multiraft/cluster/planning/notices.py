"""What a host tells all others while something is wrong. Pure."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs

from multiraft.types import GroupId

GROUPS_MAX: Final = 2000
"""In each list of a notice."""
REASONS_MAX: Final = 100
"""Stopped replicas that come with their cause."""
REASON_CHARS: Final = 300
NAMES_MAX: Final = 16
"""Functions that are named for one host."""
CONVERTED_FIELDS: Final = 4
"""The first fields of a `Notice`. Those after them are sent as they are."""
NOT_SAID: Final = "`multiraft group` on that host says why"


class Room(enum.IntEnum):
    """A host's disk space. The numbers go over the wire."""

    ENOUGH = 0
    LITTLE = 1
    NONE = 2


@attrs.frozen
class Notice:
    """The default says that all is well, and is not sent.

    A new field goes at the end, and `Bulletin.watch` fills it. A number, string or flag needs no code here.
    Its default stands in for an older host's, and for one that an older leader has relayed. Every change is
    sent to all hosts, so round a measurement, and give the default while it is normal.
    """

    room: Room = Room.ENOUGH
    stopped: Mapping[GroupId, str] = attrs.field(factory=dict)
    """Its stopped replicas, with their causes."""
    unfit: frozenset[GroupId] = frozenset()
    """Groups whose replicas have stopped there more than once lately."""
    missing: Mapping[str, tuple[str, ...]] = attrs.field(factory=dict)
    """Needed functions that it knows to be missing, by the address of the host that lacks them."""
    only_damaged: bool = False
    """Whether a repair of its log has stopped all of `stopped`. No restart brings those back."""

    def encoded(self) -> list[Any]:
        reasons = [*self.stopped.values()][:REASONS_MAX]
        return [
            int(self.room),
            [*self.stopped][:GROUPS_MAX],
            [each[:REASON_CHARS].encode(errors="replace").decode() for each in reasons],
            sorted(self.unfit)[:GROUPS_MAX],
            {address: names[:NAMES_MAX] for address, names in self.missing.items()},
            *attrs.astuple(self, recurse=False)[CONVERTED_FIELDS:],
        ]

    @classmethod
    def decoded(cls, row: Sequence[Any]) -> Notice:
        """Later versions may add fields at the end. Raises: TypeError, ValueError."""
        room, groups, reasons, unfit, missing, *plain = row
        stopped = dict.fromkeys(groups, NOT_SAID) | dict(zip(groups, reasons, strict=False))
        names = {address: tuple(each) for address, each in missing.items()}
        return cls(
            Room(room), stopped, frozenset(unfit), names, *plain[: len(attrs.fields(cls)) - CONVERTED_FIELDS]
        )


ALL_WELL: Final = Notice()


def missing_functions(notices: Mapping[str, Notice]) -> dict[str, tuple[str, ...]]:
    """What all notices together say, by the address of the host that lacks the functions."""
    found: dict[str, tuple[str, ...]] = {}
    for notice in notices.values():
        for address, names in notice.missing.items():
            found[address] = tuple(sorted({*found.get(address, ()), *names})[:NAMES_MAX])
    return found
