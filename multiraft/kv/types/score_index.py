"""The order of a sorted set: one empty field per entry, where an entry is an encoded score plus a member.

A deleted row stays in RocksDB until compaction, and an iterator has to step over it. So the item's value
records the first and last live entry, and scans stay between them. That alone would fail a priority queue,
whose new entries land among the popped ones. Such an entry starts a new *segment* instead: a span of entries
with a fresh field prefix, which has no deleted rows. Segments are ordered and do not overlap.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final

import attrs

from multiraft.ranges import Item

END: Final = b"\xff\xff"
"""Sorts after every entry."""

_EDGE_BYTES: Final = 128
_SEGMENTS_MAX: Final = 16
_DELETED_MAX: Final = 128
"""Deleted rows beyond an edge, above which a new segment is better than extending that edge."""
_PAGE: Final = 1024
_SEGMENT: Final = Struct(">7sQQBB")


@attrs.define
class _Segment:
    prefix: bytes
    low: bytes
    high: bytes
    """The first and last entry, cut to `_EDGE_BYTES`."""
    deleted_below: int = 0
    deleted_above: int = 0
    low_deleted: bool = False
    high_deleted: bool = False

    def bounds(self, start: bytes = b"", end: bytes = END) -> tuple[bytes, bytes]:
        """Return the field names between which the segment has its entries from `start` to `end`."""
        high = self.high
        after = high + b"\0" if len(high) < _EDGE_BYTES else (int.from_bytes(high) + 1).to_bytes(len(high))
        return self.prefix + max(start, self.low), self.prefix + min(end, after)


class ScoreIndex:
    """An item's entries during one call. Changes must be followed by `save`."""

    __slots__ = ("_created", "_deleted", "_fields", "_item", "_segments")

    def __init__(self, item: Item) -> None:
        self._item, self._fields, self._deleted = item, item.fields, 0
        self._segments: list[_Segment] = []
        header, at = item.value or b"", 6
        self._created = int.from_bytes(header[:at])
        while at < len(header):
            prefix, below, above, low_size, high_size = _SEGMENT.unpack_from(header, at)
            low = at + _SEGMENT.size
            high = low + low_size
            at = high + high_size
            self._segments.append(_Segment(prefix, header[low:high], header[high:at], below, above))

    def edges(self) -> tuple[bytes, bytes]:
        """Return prefixes of the first and last entry, which include their scores."""
        return self._segments[0].low, self._segments[-1].high

    def add(self, entry: bytes) -> None:
        self._fields.put(self._segment_for(entry[:_EDGE_BYTES]).prefix + entry, b"")

    def remove(self, entry: bytes) -> None:
        edge = entry[:_EDGE_BYTES]
        segment = self._segment_for(edge)
        self._fields.delete(segment.prefix + entry)
        self._deleted += 1
        segment.low_deleted |= edge == segment.low
        segment.high_deleted |= edge == segment.high

    def _segment_for(self, edge: bytes) -> _Segment:
        """Return the segment that covers `edge`, extending or creating one if necessary."""
        segments, at = self._segments, 0
        while at < len(segments) and segments[at].high < edge:
            at += 1
        left, right = segments[at - 1] if at else None, segments[at] if at < len(segments) else None
        if right and right.low <= edge:
            return right
        full = len(segments) == _SEGMENTS_MAX
        if left and (not right or left.deleted_above <= right.deleted_below):
            if full or left.deleted_above <= _DELETED_MAX:
                left.high = edge
                return left
        elif right and (full or right.deleted_below <= _DELETED_MAX):
            right.low = edge
            return right
        self._created += 1
        segments.insert(at, _Segment(b"i" + self._created.to_bytes(6), edge, edge))
        return segments[at]

    def save(self) -> None:
        """Move deleted edges inwards, drop empty segments and write the item's value."""
        header = self._created.to_bytes(6)
        for each in self._segments:
            if each.low_deleted:
                each.low = self._edge(each, reverse=False)
                each.deleted_below += self._deleted
            if each.high_deleted and each.low:
                each.high = self._edge(each, reverse=True)
                each.deleted_above += self._deleted
            if each.low:
                sizes = len(each.low), len(each.high)
                header += _SEGMENT.pack(each.prefix, each.deleted_below, each.deleted_above, *sizes)
                header += each.low + each.high
        self._item.value = header if self._fields else None

    def _edge(self, segment: _Segment, *, reverse: bool) -> bytes:
        rows = self._fields.scan(*segment.bounds(), limit=1, reverse=reverse)
        return rows[0][0][len(segment.prefix) :][:_EDGE_BYTES] if rows else b""

    def scan(
        self, start: bytes = b"", end: bytes = END, *, reverse: bool = False, expected: int = _PAGE
    ) -> Iterator[bytes]:
        """Yield the entries with `start <= entry < end`. `expected` is how many the caller will take."""
        limit = min(max(expected, 1), _PAGE)
        for segment in reversed(self._segments) if reverse else self._segments:
            low, high = segment.bounds(start, end)
            skip = len(segment.prefix)
            while True:
                rows = self._fields.scan(low, high, limit=limit, reverse=reverse)
                yield from [name[skip:] for name, _ in rows]
                if len(rows) < limit:
                    break
                low, high = (low, rows[-1][0]) if reverse else (rows[-1][0] + b"\0", high)
                limit = min(4 * limit, _PAGE)
