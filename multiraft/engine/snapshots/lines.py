"""Whose snapshot a host sends next. No I/O.

Members wait in one line for each peer and size, so that neither a hung host nor a large state holds up the
others. A line has a few slots. A transfer keeps its slot from before its file is written until the member has
installed it, which bounds the files on both hosts.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from enum import Enum, IntEnum, auto
from typing import Final, Generic, TypeVar

import attrs

SMALL_BYTES: Final = 256 << 10
SMALL_TIMES: Final = 8
"""The transport sends so many times more files of up to that size at once."""
LOGGED_SLOTS: Final = 256
"""For states that travel in a message: 4 MiB at most."""
HOST_TIMES: Final = 2
"""All lines of one size have this multiple of one line's slots."""
OLDEST_EVERY: Final = 4
"""One in so many turns goes to the longest wait, however urgent others are."""

T = TypeVar("T")


class Size(Enum):
    LOGGED = auto()
    """The state is in the log, and needs no file on either side."""
    SMALL = auto()
    LARGE = auto()
    """Or not known."""
    STUCK = auto()
    """Of any size. Its capture waits behind a slow call, so it has left its slot to the next in line."""


class Urgency(IntEnum):
    NONE = 0
    SOME = 1
    """Calls wait for the group, or it has no majority."""
    BLOCKED = 2
    """Both: the calls wait for this very snapshot. Each line has an extra slot for such a one."""


@attrs.frozen
class Slot:
    address: str
    size: Size
    is_extra: bool = False


@attrs.define
class _Line(Generic[T]):
    at_least: tuple[OrderedDict[T, None], ...] = attrs.Factory(lambda: tuple(OrderedDict() for _ in Urgency))
    """For each urgency, those who have it or a higher one, in the order in which they got it."""
    turns: int = 0

    def first(self) -> T:
        is_oldest = self.turns % OLDEST_EVERY == OLDEST_EVERY - 1
        return next(iter(self.at_least[0] if is_oldest else next(filter(None, reversed(self.at_least)))))


class Lines(Generic[T]):
    """The transfers that wait, and the slots that the others have."""

    def __init__(self, max_snapshots_sent: int) -> None:
        # One more than the transport sends, so that a file is written or installed while others travel.
        large = max_snapshots_sent + 1
        small = SMALL_TIMES * large
        self._slots = {Size.LOGGED: LOGGED_SLOTS, Size.SMALL: small, Size.LARGE: large, Size.STUCK: small}
        self._lines: dict[tuple[str, Size], _Line[T]] = {}
        """The line that has had its turn longest ago comes first."""
        self._places: dict[T, tuple[str, Size]] = {}
        self._taken: Counter[Slot] = Counter()
        self._taken_in_all: Counter[tuple[Size, bool]] = Counter()

    def wait(self, transfer: T, address: str, size: Size, urgency: Urgency) -> None:
        """Get in line, or move up in it. Nobody moves down: a busy group has a call only now and then."""
        if self._places.get(transfer) != (address, size):
            self.leave(transfer)
            self._places[transfer] = address, size
        line = self._lines.get((address, size)) or self._lines.setdefault((address, size), _Line())
        for waiting in line.at_least[: urgency + 1]:
            waiting[transfer] = None

    def leave(self, transfer: T) -> None:
        if (place := self._places.pop(transfer, None)) is not None:
            line = self._lines[place]
            for waiting in line.at_least:
                waiting.pop(transfer, None)
            if not line.at_least[0]:
                del self._lines[place]

    def has_waiting(self, slot: Slot) -> bool:
        return (slot.address, slot.size) in self._lines

    def holds_up_other_peers(self, slot: Slot) -> bool:
        """Whether one waits with a slot of its own to spare, and so for the host's slots or its disk."""
        return any(
            address != slot.address and self._taken[Slot(address, size)] < self._slots[size]
            for address, size in self._lines
        )

    def exchange(self, slot: Slot, size: Size) -> Slot:
        """Returns a slot of that size in place of this one, if one is free."""
        other = attrs.evolve(slot, size=size, is_extra=False)
        if size is slot.size or not self._is_free(other, self._slots[size]):
            return slot
        self.free(slot)
        self.take(other)
        return other

    def take(self, slot: Slot, count: int = 1) -> None:
        self._taken[slot] += count
        self._taken_in_all[slot.size, slot.is_extra] += count
        if not self._taken[slot]:
            del self._taken[slot]

    def free(self, slot: Slot) -> None:
        self.take(slot, -1)

    def turns(self, fits: Callable[[T, bool], bool]) -> Iterator[tuple[T, Slot]]:
        """Take transfers out of their lines, each with a free slot for it, for as long as there are any.

        `fits(transfer, overtakes)`: whether the disk has room for it, perhaps ahead of one that has none.
        """
        has_moved = True
        while has_moved:
            has_moved = overtakes = False
            for place, line in [*self._lines.items()]:
                if self._lines.get(place) is not line:
                    continue
                for transfer, slot in self._candidates(line, Slot(*place)):
                    if fits(transfer, overtakes and not slot.is_extra):
                        line.turns += not slot.is_extra
                        self._lines[place] = self._lines.pop(place)
                        self.leave(transfer)
                        has_moved = True
                        yield transfer, slot
                        break
                    overtakes = True

    def _candidates(self, line: _Line[T], slot: Slot) -> Iterator[tuple[T, Slot]]:
        if self._is_free(slot, self._slots[slot.size]):
            yield line.first(), slot
        blocked, extra = line.at_least[Urgency.BLOCKED], attrs.evolve(slot, is_extra=True)
        if blocked and self._is_free(extra, 1):
            yield next(iter(blocked)), extra

    def _is_free(self, slot: Slot, most: int) -> bool:
        return self._taken[slot] < most and self._taken_in_all[slot.size, slot.is_extra] < HOST_TIMES * most
