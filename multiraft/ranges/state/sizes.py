"""How large a range is and where to split it: a quick estimate, and an exact count in pieces."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from multiraft.cluster.machine.machines import Piece
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rocks import Database
from multiraft.ranges.state.rows import (
    KEY_AT,
    NUMBER,
    STRING,
    SUM_BYTES,
    SUMS,
    Head,
    Row,
    after,
    key_of_field,
)
from multiraft.ranges.state.shares import Iterate, ranges_in_order
from multiraft.types import KeyRange

SIZE_KEYS: Final = 2000
"""Keys by which the size of a group is judged, and how many rows are looked at for them at most."""
SIZE_ROWS: Final = 20_000
SIZE_VALUES: Final = 200
"""How many of their values are looked at."""
SIZE_HASHES: Final = 50
SIZE_FIELDS: Final = 10
"""How many fields of how many hashes are looked at."""
COUNTED_FIELDS_MAX: Final = 1 << 30
"""Of one item, so that a damaged count leaves the estimate within 64 bits."""
PIECE_ROWS: Final = 2000
PIECE_BYTES: Final = 1 << 20
"""What is read at a time of a group that is weighed: some milliseconds."""


class Size:
    """How much a group has. If it has many keys, some are a fair sample: in the order of their sums."""

    def __init__(self, parts: Parts, database: Database, count: int | None = None) -> None:
        # Not as the machines have them. The other thread begins to read hashes by itself, and for that they
        # would write what they have staged, while the host's thread goes on with it.
        self._parts, self._database = parts, database
        self._count = count
        self._first = parts.by_key(database.iterate, b"\0", None)
        self._rows = parts.sample(database.iterate)

    def read(self) -> tuple[int, bytes | None]:
        """For another thread: about how many bytes, and the key in the middle; None: there are too few."""
        if self._count is not None and self._count >= SIZE_KEYS and (size := self._by_count(self._count)):
            return size
        # Of few keys all are looked at: in the order of sums, those of other groups may lie between them.
        least = _Weights(self._parts, self._database)
        first = [least.add(row[KEY_AT:], value) for row, value in islice(self._first, SIZE_KEYS)]
        if len(first) < SIZE_KEYS:
            return least.total(), first[len(first) // 2] if len(first) > 1 else None
        space_of, last = self._parts.of, b""
        found: list[bytes] = []
        for seen, (total, key) in enumerate(self._rows):
            last = total
            if key is not None:
                found.append(key)
            if len(found) >= SIZE_KEYS or seen >= SIZE_ROWS:
                break
        else:
            last = b"\xff" * 4  # these were all
        if not found:
            return least.total(), first[-1]
        some = _Weights(self._parts, self._database)
        part = [
            some.add(key, self._database.get(space_of(key).keys + key))
            for key in found[:: len(found) // SIZE_VALUES or 1]
        ]
        count = len(found) * SUMS / (int.from_bytes(last, "big") + 1)
        found.sort()
        return int(some.total() / len(part) * count), found[len(found) // 2] if len(found) > 1 else None

    def _by_count(self, count: int) -> tuple[int, bytes] | None:
        """With the number of keys known, a far smaller sample will do."""
        sample = islice(self._parts.sample(self._database.iterate), SIZE_ROWS)
        keys = sorted(islice((key for _, key in sample if key is not None), SIZE_VALUES))
        some = _Weights(self._parts, self._database)
        for key in keys:
            some.add(key, self._database.get(self._parts.of(key).keys + key))
        return (some.total() * count // len(keys), keys[len(keys) // 2]) if len(keys) > 1 else None


class _Weights:
    """About how many bytes some keys have, with all that is there.

    The row of a hash says how many fields it has. What these weigh is judged by the first of some hashes.
    """

    def __init__(self, parts: Parts, database: Database) -> None:
        self._parts, self._database = parts, database
        self._rows = 0
        self._hashes: list[tuple[bytes, int]] = []

    def add(self, key: bytes, row: bytes | None) -> bytes:
        """`row`: what stands at the key, if it still is there. Returns the key."""
        self._rows += len(key) + len(row or b"")
        if row and row[0] != STRING:
            with suppress(struct.error, IndexError):  # a damaged row is for the consistency check to report
                if count := min((head := Head.decode(row)).field_count, COUNTED_FIELDS_MAX):
                    self._hashes.append((self._parts.of(key).fields_of(key, head.birth), count))
        return key

    def total(self) -> int:
        some = self._hashes[:: len(self._hashes) // SIZE_HASHES + 1]
        fields = [
            max(len(row) - len(prefix) - SUM_BYTES, 1) + len(value)
            for prefix, _ in some
            for row, value in self._database.first(prefix, after(prefix), SIZE_FIELDS)
        ]
        count = sum(count for _, count in self._hashes)
        return self._rows + (count * sum(fields) // len(fields) if fields else 0)


def pieces(parts: Parts, iterate: Iterate, apart_bytes: int) -> Iterator[Piece]:
    """See `Divisible.weigh`. Between two pieces nothing of RocksDB is held, and rows may change."""
    tables = [ranges_in_order(space, keys or KeyRange()) for space, keys in parts.pieces()]
    todo = [(False, *values) for _, _, values in tables] + [(True, *fields) for fields, _, _ in tables]
    for of_fields, first, end in todo:
        start: bytes | None = first
        while start is not None:
            marks, start = _piece(iterate(start, end), of_fields, apart_bytes)
            yield Piece(marks, is_full=start is not None)


def _piece(
    rows: Iterator[Row], of_fields: bool, apart_bytes: int
) -> tuple[list[tuple[bytes, int]], bytes | None]:
    """The marks, and the row to go on with; None: these were all."""
    marks: list[tuple[bytes, int]] = []
    total, marked, row, following = 0, 0, b"", None
    for count, (row, value) in enumerate(rows, 1):
        name_at = row.index(b"\0\1", KEY_AT) + 2 + NUMBER.size + SUM_BYTES if of_fields else KEY_AT
        total += max(len(row) - name_at, 0) + len(value)
        if total - marked >= apart_bytes:
            marks.append((row, total - marked))
            marked = total
        if count >= PIECE_ROWS or total >= PIECE_BYTES:
            following = row + b"\0"
            break
    if total > marked:
        marks.append((row, total - marked))
    return [(key_of_field(row) if of_fields else row[KEY_AT:], size) for row, size in marks], following
