"""Fields ordered by the CRC-32 of their names, so that a number can serve as a scan cursor."""

from __future__ import annotations

from itertools import chain, islice
from typing import Any, Final
from zlib import crc32

from multiraft.kv.types import reading, sampling
from multiraft.ranges import Item, Refused

CURSOR_END: Final = 1 << 32
_WINDOW: Final = 128
_KEPT_BYTES: Final = 256
_SCAN_BYTES: Final = 4 << 20
Pair = tuple[bytes, bytes]
Sampled = tuple[bytes, Any]
"""A `Pair`, whose value is None once the earlier ones exceed any reply."""


def stored_name(name: bytes) -> bytes:
    return crc32(name).to_bytes(4) + name


def scan(item: Item, cursor: int, count: int, prefix: bytes = b"") -> tuple[int, list[Pair]]:
    """Return the next cursor (0 at the end) and about `count` pairs. No field may sort after `prefix`'s."""
    if cursor >= CURSOR_END:
        return 0, []
    head, start, limit = len(prefix) + 4, prefix + cursor.to_bytes(4), count + 1
    while True:
        pairs, size, checksum = list[Pair](), 0, b""
        for name, value in reading.rows(item.fields, start, None, limit):
            # A cursor cannot point between names with the same checksum.
            if (len(pairs) >= count or size >= _SCAN_BYTES) and name[:head] != checksum:
                return crc32(name[head:]), pairs
            pairs.append((name[head:], value))
            size, checksum = size + len(name) + len(value), name[:head]
        if len(pairs) < limit:
            return 0, pairs
        limit *= 2


def sample(item: Item, count: int, seed: int, prefix: bytes = b"") -> list[Sampled] | Refused:
    """Choose pairs as `sampling.sample` does, from a window of fields that starts at a random checksum."""
    item._expect(-count)
    start, limit = prefix + (seed % CURSOR_END).to_bytes(4), min(4 * abs(count) + _WINDOW, len(item.fields))
    window = chain(
        reading.rows(item.fields, start, None, limit), reading.rows(item.fields, prefix, start, limit)
    )
    rows = [(name, value if len(value) <= _KEPT_BYTES else None) for name, value in islice(window, limit)]
    size = 0

    def read(at: int) -> Sampled:
        nonlocal size
        name, value = rows[at]
        if value is None and size <= reading.BYTES_MAX:  # beyond that, no reply can have the values
            value = item.fields.get(name)
            size += len(value or b"")
        return name[len(start) :], value

    return sampling.sample(read, len(rows), count, seed)
