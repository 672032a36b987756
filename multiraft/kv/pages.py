"""Answers of many rows. They begin in the host's thread, which is quick, and are read in another one.

An iterator over RocksDB keeps the state of the moment when it was made, so a page is that of one moment
whatever is written while it is read.
"""

from __future__ import annotations

from collections.abc import Callable

from multiraft.kv.commands import MOMENT_MAX, Page
from multiraft.kv.keyspace import Keyspace, MomentPassed
from multiraft.ranges.state.rows import (
    HEAD_BYTES,
    KEY_AT,
    NUMBER,
    STRING,
    Record,
    Row,
)
from multiraft.ranges.state.rows import SUMS as SUMS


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
