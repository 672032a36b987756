"""Fields ordered by the CRC-32 of their names, so that a number can serve as a scan cursor."""

from __future__ import annotations

from typing import Final
from zlib import crc32

from multiraft.ranges import Item

CURSOR_END: Final = 1 << 32
Pair = tuple[bytes, bytes]


def stored_name(name: bytes) -> bytes:
    return crc32(name).to_bytes(4) + name


def scan(item: Item, cursor: int, count: int, prefix: bytes = b"") -> tuple[int, list[Pair]]:
    """Return the next cursor (0 at the end) and about `count` pairs. No field may sort after `prefix`'s."""
    if cursor >= CURSOR_END:
        return 0, []
    head, start, limit = len(prefix) + 4, prefix + cursor.to_bytes(4), count + 1
    while True:
        rows = item.fields.scan(start, limit=limit)
        pairs = [(name[head:], value) for name, value in rows]
        for at in range(count, len(rows)):
            # A cursor cannot point between names with the same checksum.
            if rows[at][0][:head] != rows[at - 1][0][:head]:
                return crc32(pairs[at][0]), pairs[:at]
        if len(rows) < limit:
            return 0, pairs
        limit *= 2
