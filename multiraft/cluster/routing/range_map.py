"""A host's cache of which group has which keys. No I/O.

It may be wrong. A range checks every key when it applies an entry, so a wrong entry only costs a retry.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol

from multiraft.types import GroupId

UNKNOWN: Final[GroupId] = 0
"""The group of a range that this host has not located yet."""


class Range(NamedTuple):
    group: GroupId
    start: bytes
    end: bytes | None

    def covers(self, start: bytes, end: bytes | None) -> bool:
        return self.start <= start and (self.end is None or (end is not None and end <= self.end))


class Source(Protocol):
    def look_up(self, key: bytes) -> Range | None:
        """What the directory or a local replica says about the key."""


class RangeMap:
    """Disjoint ranges in key order, filled on demand.

    Attributes:
        epoch: Changes whenever a key may map to another range than before.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._starts: list[bytes] = []
        self._ranges: list[Range] = []
        self.epoch = 0

    def find(self, key: bytes) -> Range:
        """The range of a key. If none is known, a range of this one key with the group `UNKNOWN`."""
        at = bisect_right(self._starts, key)
        floor = b""
        if at:
            found = self._ranges[at - 1]
            if found.end is None or key < found.end:
                return found
            floor = found.end
        told = self._source.look_up(key)
        # A range without the key would break the order of the map, and `cut` would make empty spans.
        if told is None or not told.covers(key, key + b"\0"):
            self.epoch += 1
            return Range(UNKNOWN, key, key + b"\0")
        # Fill only the gap. The neighbours may be what the groups said, which is newer than the directory.
        ends = [end for end in (told.end, *self._starts[at : at + 1]) if end is not None]
        found = Range(told.group, max(told.start, floor), min(ends, default=None))
        self._starts.insert(at, found.start)
        self._ranges.insert(at, found)
        return found

    def cached(self, key: bytes) -> GroupId:
        """The group of the last known range that starts at or before the key. The source is not asked."""
        at = bisect_right(self._starts, key)
        return self._ranges[at - 1].group if at else UNKNOWN

    def update(self, found: Range) -> None:
        """Replace the ranges that overlap one that a group has confirmed."""
        first = bisect_right(self._starts, found.start)
        if first and ((end := self._ranges[first - 1].end) is None or found.start < end):
            first -= 1
        last = len(self._starts) if found.end is None else bisect_left(self._starts, found.end)
        if self._ranges[first:last] != [found]:
            self.epoch += first < last
            self._starts[first:last], self._ranges[first:last] = [found.start], [found]

    def forget(self, is_gone: Callable[[GroupId], bool]) -> None:
        """Remove the ranges of such groups."""
        kept = [each for each in self._ranges if not is_gone(each.group)]
        if len(kept) < len(self._ranges):
            self.epoch += 1
            self._starts, self._ranges = [each.start for each in kept], kept

    def cut(self, start: bytes, end: bytes | None) -> Iterator[tuple[Range, bytes, bytes | None]]:
        """Divide a span by range. An unknown range gets all the rest."""
        while end is None or start < end:
            found = self.find(start)
            if found.group == UNKNOWN or found.end is None or found.covers(start, end):
                yield found, start, end
                return
            yield found, start, found.end
            start = found.end
