"""The rows of a pinned range, page by page. Rows are named without their space.

Only fields, items and idempotency rows are saved. These tables are in key order, so a backup is one sorted
map of rows, wherever its ranges begin and end.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rocks import View
from multiraft.ranges.state.rows import KEY_AT, NUMBER, Head, Space, key_of_field
from multiraft.ranges.state.shares import by_anchor, ranges_in_order
from multiraft.ranges.state.stream import encode_block
from multiraft.types import KeyRange

PAGE_BYTES: Final = 1 << 20
PAGE_ROWS: Final = 4096
UNCHANGED_SHARE: Final = 8
"""A row that is read but not sent counts for this fraction of its size."""
_AT: Final = NUMBER.size


class Segment(NamedTuple):
    """All rows in [start, end). In `block`, a row that the base has has its CRC-32 in place of its value."""

    start: bytes
    end: bytes
    rows: int
    block: bytes


class BaseMarks(NamedTuple):
    """The first key and the mark of some consecutive ranges of the base."""

    starts: Sequence[bytes]
    marks: Sequence[int]

    def has(self, key: bytes, version: int) -> bool:
        return version <= self.marks[bisect_right(self.starts, key) - 1]


def tables(keys: KeyRange) -> list[tuple[bytes, bytes]]:
    """The bounds of the fields, items and idempotency rows of these keys."""
    space = Space.of(0)
    fields, _, items = ranges_in_order(space, keys)
    return [(start[_AT:], end[_AT:]) for start, end in (fields, items, by_anchor(space, keys))]


def read_page(
    view: View, parts: Parts, side: Parts, position: bytes, base: BaseMarks | None
) -> tuple[list[Segment], bytes | None]:
    """Read from the row `position` on. Also returns the next position, or None at the end."""
    segments: list[Segment] = []
    room = PAGE_BYTES
    assert parts.keys is not None
    for table, (source, read) in enumerate([(parts, _fields), (parts, _items), (side, _tokens)]):
        for space, keys in source.pieces():
            start, end = tables(keys or parts.keys)[table]
            start = max(start, position)
            if start >= end:
                continue
            flat: list[bytes | int] = []
            for row, value, unchanged in read(view, space, space.start + start, space.start + end, base):
                if room <= 0 or len(flat) >= 2 * PAGE_ROWS:
                    segments.append(Segment(start, row[_AT:], len(flat) // 2, encode_block(flat)))
                    return segments, row[_AT:]
                if unchanged:
                    flat += row[_AT:], crc32(value)
                    room -= len(row) + len(value) // UNCHANGED_SHARE
                else:
                    flat += row[_AT:], value
                    room -= len(row) + len(value)
            segments.append(Segment(start, end, len(flat) // 2, encode_block(flat)))
    return segments, None


_Rows = Iterator[tuple[bytes, bytes, bool]]


def _items(view: View, _: Space, start: bytes, end: bytes, base: BaseMarks | None) -> _Rows:
    for row, value in view.iterate(start, end):
        if base is None or len(row) == KEY_AT:  # the bootstrap record has no version
            yield row, value, False
        else:
            yield row, value, base.has(row[KEY_AT:], NUMBER.unpack_from(value, 1)[0])


def _fields(view: View, space: Space, start: bytes, end: bytes, base: BaseMarks | None) -> _Rows:
    """Leaves out the fields of deleted items, which each replica removes in its own time."""
    prefix, is_live, unchanged = end, False, False
    for row, value in view.iterate(start, end):
        if not row.startswith(prefix):
            key, prefix = key_of_field(row), row[: row.index(b"\0\1", KEY_AT) + 2 + NUMBER.size]
            stored = view.get(space.keys + key)
            head = None if stored is None else Head.decode(stored)
            is_live = head is not None and head.birth == prefix[-NUMBER.size :]
            unchanged = head is not None and base is not None and base.has(key, head.version)
        if is_live:
            yield row, value, unchanged


def _tokens(view: View, _: Space, start: bytes, end: bytes, _base: BaseMarks | None) -> _Rows:
    return ((row, value, False) for row, value in view.iterate(start, end))
