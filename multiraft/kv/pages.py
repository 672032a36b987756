"""Answers of many rows. They begin in the host's thread, which is quick, and are read in another one.

An iterator over RocksDB keeps the state of the moment when it was made, so a page is that of one moment
whatever is written while it is read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from multiraft.cluster.machines import Piece
from multiraft.kv.commands import MOMENT_MAX, Page
from multiraft.kv.keyspace import Hash, Keyspace, MomentPassed
from multiraft.kv.parts import Parts
from multiraft.kv.rocks import Database
from multiraft.kv.rows import HASH, HEAD_BYTES, KEY_AT, NUMBER, STRING, SUM_BYTES, Record, Row, key_of_field
from multiraft.kv.shares import Iterate, ranges_in_order
from multiraft.types import KeyRange

SUMS: Final = 1 << 32
"""Keys are listed by their sums (rows.py), which are below this."""


SIZE_KEYS: Final = 2000
"""Keys by which the size of a group is judged, and how many rows are looked at for them at most."""
SIZE_ROWS: Final = 20_000
SIZE_VALUES: Final = 200
"""How many of their values are looked at."""
SIZE_HASHES: Final = 50
SIZE_FIELDS: Final = 10
"""How many fields of how many hashes are looked at."""
PIECE_ROWS: Final = 2000
PIECE_BYTES: Final = 1 << 20
"""What is read at a time of a group that is weighed: some milliseconds."""


class Rows:
    """Strings of a group in the order of their keys."""

    def __init__(self, keys: Keyspace, start: bytes, end: bytes | None, limit: int, max_bytes: int) -> None:
        # Behind the claim, whose key is empty: users' keys are not.
        self._rows = keys.by_key(max(start, b"\0"), end)
        self._keys = keys
        self._limit = limit
        self._max_bytes = max_bytes

    def read(self) -> Page:
        """Raises: MomentPassed."""
        items: list[tuple[bytes, bytes]] = []
        passed: list[bytes] = []
        at, room = KEY_AT, self._max_bytes
        for row, value in self._rows:
            if value[0] == STRING:
                value = value[HEAD_BYTES:]
            else:
                record = Record.decode(value)
                if record.kind != STRING or self._gone(record, row[at:], passed):
                    continue
                value = record.value
            room -= len(row) - at + len(value)
            if len(items) == self._limit or (room < 0 and items):
                break
            items.append((row[at:], value))
        else:
            self._limit = len(items) + 1
        if passed:
            raise MomentPassed(*passed)
        return Page(items, complete=len(items) < self._limit and room >= 0)

    def _gone(self, record: Record, key: bytes, passed: list[bytes]) -> bool:
        if not record.expires or record.expires > max(self._keys.time, self._keys.now):
            return False
        if record.expires > self._keys.time:
            passed.append(key)
        return True


class Names:
    """Keys of a group in the order of their sums, which are numbers that a cursor can be."""

    def __init__(self, keys: Keyspace, start: int, count: int | None) -> None:
        self._rows = keys.by_sum(start)
        self._keys = keys
        self._count = count

    def __bool__(self) -> bool:
        """Whether there are any; to be asked before all else."""
        return next(iter(self._rows), None) is not None

    def count(self) -> int:
        """How many there are, those included that expired and were not deleted yet."""
        return sum(1 for _ in self._rows)

    def read(self, wanted: Callable[[bytes], object], kind: int | None = None) -> tuple[int, list[Row]]:
        """Where to go on, SUMS for the end, and sums with keys: some `count`, without those not wanted.

        Raises:
            MomentPassed: Some of them should have expired.
        """
        found: list[Row] = []
        passed: list[bytes] = []
        following = SUMS
        at, seen, last = KEY_AT, 0, b""
        for row, _ in self._rows:
            total, key = row[at : at + 4], row[at + 4 :]
            if (
                self._count is not None and seen >= self._count and total != last
            ):  # those of one sum stay together
                following = int.from_bytes(total, "big")
                break
            seen, last = seen + 1, total
            if wanted(key) and self._there(key, kind, passed):
                found.append((total, key))
        if passed:
            raise MomentPassed(*passed)
        return following, found

    def _there(self, key: bytes, kind: int | None, passed: list[bytes]) -> bool:
        if not self._keys.mixed and kind is None:
            return True
        try:
            record = self._keys.record(key)
        except MomentPassed:
            passed.append(key)
            return False
        return record is not None and kind in (None, record.kind)


class Size:
    """How much a group has. If it has many keys, some are a fair sample: in the order of their sums."""

    def __init__(self, parts: Parts, database: Database) -> None:
        # Not as the machines have them. The other thread begins to read hashes by itself, and for that they
        # would write what they have staged, while the host's thread goes on with it.
        self._keys = keys = Keyspace(parts, database.get, database.iterate, 0)
        self._first = keys.by_key(b"\0", None)
        self._rows = parts.sample(keys.iterate)

    def read(self) -> tuple[int, bytes | None]:
        """For another thread: about how many bytes, and the key in the middle; None: there are too few."""
        # Of few keys all are looked at: in the order of sums, those of other groups may lie between them.
        least = _Weights(self._keys)
        first = [least.add(row[KEY_AT:], value) for row, value in islice(self._first, SIZE_KEYS)]
        if len(first) < SIZE_KEYS:
            return least.total(), first[len(first) // 2] if len(first) > 1 else None
        space_of, last = self._keys.parts.of, b""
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
        some = _Weights(self._keys)
        part = [
            some.add(key, self._keys.find(space_of(key).keys + key))
            for key in found[:: len(found) // SIZE_VALUES or 1]
        ]
        count = len(found) * SUMS / (int.from_bytes(last, "big") + 1)
        found.sort()
        return int(some.total() / len(part) * count), found[len(found) // 2] if len(found) > 1 else None


class _Weights:
    """About how many bytes some keys have, with all that is there.

    The row of a hash says how many fields it has. What these weigh is judged by the first of some hashes.
    """

    def __init__(self, keys: Keyspace) -> None:
        self._keys = keys
        self._rows = 0
        self._hashes: list[Hash] = []

    def add(self, key: bytes, row: bytes | None) -> bytes:
        """`row`: what stands at the key, if it still is there. Returns the key."""
        self._rows += len(key) + len(row or b"")
        if row and row[0] != STRING and (record := Record.decode(row)).kind == HASH:
            self._hashes.append(Hash(self._keys, key, record))
        return key

    def total(self) -> int:
        some = self._hashes[:: len(self._hashes) // SIZE_HASHES + 1]
        fields = [len(field) + len(value) for each in some for field, value in each.first(SIZE_FIELDS)]
        count = sum(each.count for each in self._hashes)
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
        total += len(row) - name_at + len(value)
        if total - marked >= apart_bytes:
            marks.append((row, total - marked))
            marked = total
        if count >= PIECE_ROWS or total >= PIECE_BYTES:
            following = row + b"\0"
            break
    if total > marked:
        marks.append((row, total - marked))
    return [(key_of_field(row) if of_fields else row[KEY_AT:], size) for row, size in marks], following


class Due:
    """Keys of a group that have expired by `now`, in the order in which they did."""

    def __init__(self, keys: Keyspace, now: int, count: int) -> None:
        # Begin where the last look ended: there may be thousands of deleted rows before.
        self._rows = keys.by_moment(keys.next_moment)
        self._now = now
        self._count = count

    def read(self) -> tuple[list[bytes], int]:
        """Up to `count` of them; and a moment before which no other key expires."""
        found: list[bytes] = []
        at = KEY_AT
        for row, _ in self._rows:
            moment = NUMBER.unpack_from(row, at)[0]
            if moment > self._now or len(found) == self._count:
                return found, moment
            found.append(row[at + NUMBER.size :])
        return found, MOMENT_MAX
