"""Cursors: how far a reader has got in each span of keys. They name no range, so they outlive ranges.

Encoded, a cursor is a format byte and then zlib-compressed CBOR: `[cluster, [[start, end, place], ...]]`.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, NoReturn

import cbor2

from multiraft import cbor
from multiraft.database_errors import Compacted
from multiraft.ranges.machine.history import POSITION_BYTES
from multiraft.ranges.model.limits import check_bytes
from multiraft.span_map import SpanMap

FORMAT: Final = b"\1"
DECODED_BYTES_MAX: Final = 8 << 20


class _Tags(dict[int, Any]):
    def __missing__(self, tag: int) -> NoReturn:
        raise ValueError(f"CBOR tag {tag} is not accepted")


_BIGNUM: Final = _Tags({2: lambda data, _: int.from_bytes(data)})
"""A position can exceed 64 bits."""


class Place(NamedTuple):
    """The reader has the span's items, and all their changes below `position`."""

    epoch: bytes
    position: int
    field: bytes | None = None
    """In the span of a single large item: the initial scan continues at this field."""


Cursor = SpanMap[Place | None]
"""None: the initial scan has not got there."""
Piece = tuple[bytes, bytes | None, Place | None]


def pieces_from(decoded: Iterable[Sequence[Any]]) -> list[Piece]:
    return [(start, end, None if place is None else Place(*place)) for start, end, place in decoded]


def advanced(pieces: Iterable[Piece], position: int) -> list[Piece]:
    """Move the scanned pieces forward to a position. One that is further already must not go back."""
    return [
        (start, end, place and place._replace(position=max(place.position, position)))
        for start, end, place in pieces
    ]


def has_reached(pieces: Iterable[Piece], position: int = 0) -> bool:
    """Whether the initial scan is complete, and all changes below `position` are delivered."""
    return all(place and place.field is None and place.position >= position for _, _, place in pieces)


def encode(cluster: int | None, pieces: Sequence[Piece]) -> bytes:
    return FORMAT + zlib.compress(cbor2.dumps([cluster, pieces]), 1)


def decode(data: bytes, cluster: int | None, start: bytes, end: bytes | None) -> Cursor:
    """Raises: ValueError unless it is a cursor that covers the span; Compacted for another cluster's."""
    check_bytes(data, "a cursor")
    try:
        origin, pieces = _parse(data)
    except (zlib.error, cbor2.CBORError, ValueError, TypeError):
        raise ValueError("not a cursor of a change feed, or a damaged one") from None
    if None not in (origin, cluster) and origin != cluster:
        raise Compacted("the cursor is from another cluster; start again without it")
    first, last = pieces[0][0], pieces[-1][1]
    if start < first or (last is not None and (end is None or last < end)):
        raise ValueError(f"the cursor covers only the keys from {first!r} to {last!r}")
    return Cursor(None, pieces)


def _parse(data: bytes) -> tuple[object, list[Piece]]:
    inflater = zlib.decompressobj()
    origin, decoded = cbor.loads(inflater.decompress(data[1:], DECODED_BYTES_MAX), tags=_BIGNUM)
    pieces = pieces_from(decoded)
    if data[:1] != FORMAT or not inflater.eof or inflater.unused_data or not pieces:
        raise ValueError
    expected: bytes | None = pieces[0][0]
    for start, end, place in pieces:
        if type(start) is not bytes or start != expected or (end is not None and end <= start):
            raise ValueError
        match place:
            case None:
                pass
            case (bytes(), int(), bytes() | None) if 0 <= place.position < 1 << 8 * POSITION_BYTES:
                pass
            case _:
                raise ValueError
        expected = end
    return origin, pieces
