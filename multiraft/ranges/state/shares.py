"""Which rows of a space belong to some of its keys, and how it is noted that those are to be deleted."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import suppress

from multiraft.ranges.state.rows import DELETED, IDEMPOTENCY, KEY_AT, NUMBER, Record, Row, Space, after, ended
from multiraft.types import KeyRange

Iterate = Callable[[bytes, bytes], Iterator[Row]]


def ranges_in_order(space: Space, keys: KeyRange) -> list[tuple[bytes, bytes]]:
    """Where the rows of these keys are in the tables that have the order of keys: "f", "g" and "k"."""
    found = []
    for table, start, end in (
        (space.fields, ended(keys.start), None if keys.end is None else ended(keys.end)),
        (space.gone, ended(keys.start), None if keys.end is None else ended(keys.end)),
        (space.keys, keys.start, keys.end),
    ):
        found.append((table + start if keys.start else table, after(table) if end is None else table + end))
    return found


def by_anchor(space: Space, keys: KeyRange) -> tuple[bytes, bytes]:
    """Where the idempotency rows of these keys are."""
    table = space.start + IDEMPOTENCY
    return table + ended(keys.start), after(table) if keys.end is None else table + ended(keys.end)


def others(space: Space, row: bytes, value: bytes) -> list[bytes]:
    """The rows that a key has in the tables of another order, "h" and "x", by its row in the "k" table."""
    key, expires = row[KEY_AT:], 0
    with suppress(struct.error, IndexError):  # a damaged row must not keep its replica from being deleted
        expires = Record.decode(value).expires
    return [space.order_row(key), *([space.moment_row(expires, key)] if expires else ())]


def deleted_share(space: Space, keys: KeyRange) -> Row:
    """What says that these keys of a space are to be deleted. Of a whole space the value is empty.

    It may be noted that the whole space goes while its first keys are deleted. So those have a row of their
    own, that of the first key there can be.
    """
    return DELETED + space.start + (keys.start or b"\0"), b"\0" if keys.end is None else b"\1" + keys.end


def read_deleted(row: bytes, value: bytes) -> tuple[Space, KeyRange | None]:
    """What is to be deleted; None: the whole space."""
    place = row[len(DELETED) :]
    space = Space.of(NUMBER.unpack_from(place)[0])
    if not value:
        return space, None
    return space, KeyRange(place[NUMBER.size :], None if value == b"\0" else value[1:])
