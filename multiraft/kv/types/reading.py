"""Reads collections, which can be larger than memory, up to the size of a reply."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from multiraft.ranges import Fields, Refused

BYTES_MAX: Final = 64 << 20
TOO_LARGE: Final = Refused("ERR the elements exceed 64 MiB; request fewer at once")
_FRAMING_BYTES_MIN: Final = 6
"""What a reply adds to each element."""
_FRAMING_BYTES_MAX: Final = 48
_HEADER_BYTES_MAX: Final = 8192
_PAGE: Final = 128
_SHORT_PAGE: Final = 16
_PAGE_BYTES: Final = 4 << 20


class TooLarge(Exception):
    """Becomes the result `TOO_LARGE`. That undoes nothing, so it must come before the first change."""


def rows(
    fields: Fields, start: bytes, end: bytes | None, limit: int, page_max: int = _PAGE
) -> Iterator[tuple[bytes, bytes]]:
    """`Fields.scan` in pages, which are shorter for large values."""
    count = _PAGE if limit <= _PAGE else _SHORT_PAGE
    while limit > 0:
        yield from (page := fields.scan(start, end, limit=min(limit, count)))
        if len(page) < count:
            return
        start, limit = page[-1][0] + b"\0", limit - count
        size = sum([len(value) for _, value in page])
        count = min(max(count * _PAGE_BYTES // (size + 1), _SHORT_PAGE), page_max)


def collect(elements: Iterable[bytes], *, popping: bool = False) -> list[bytes]:
    """Raises: TooLarge. When `popping`, the reply must be certain to fit, or the elements would be lost."""
    room, framing = BYTES_MAX, _FRAMING_BYTES_MIN
    if popping:
        room, framing = BYTES_MAX - _HEADER_BYTES_MAX, _FRAMING_BYTES_MAX
    found = []
    for element in elements:
        if (room := room - len(element) - framing) < 0:
            raise TooLarge
        found.append(element)
    return found
