"""A group's keys as one command finds and changes them: rows below, strings and hashes above.

The group's time decides whether a key has expired, not any clock. Entries of the log carry that time, and it
goes back only after the expired keys are deleted (expiry.py). So all members decide alike, and no key that
was gone comes back with a new leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, TypeVar

from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rows import (
    HASH,
    NUMBER,
    STRING,
    STRING_HEAD,
    Record,
    Row,
    Space,
    after,
    field_of,
    field_row,
)
from multiraft.ranges.state.shares import Iterate
from multiraft.types import Index

VALUE_BYTES_MAX: Final = 8 << 20
"""Bytes of a string that grows by APPEND and SETRANGE. Each of these writes the whole string."""
FIELDS_AT_ONCE: Final = 1000
"""Fields of a hash that are read in the host's thread."""

_NOTHING: Final[dict[bytes, bytes | None]] = {}
T = TypeVar("T")
Find = Callable[[bytes], bytes | None]


class OperationError(Exception):
    """A command that cannot be carried out on what is there. Nothing was changed by it."""


class MomentPassed(Exception):
    """A read found keys, `args`, that should have expired: an entry has to say so first."""


class OtherGroup(Exception):
    """What was asked for is another group's by now. Nothing was done."""


class TooMany(Exception):
    """A read of more fields than the host's thread reads at once: `read` them elsewhere."""

    def __init__(self, prefix: bytes, rows: Iterator[Row]) -> None:
        super().__init__("too many fields")
        self._prefix = prefix
        self._rows = rows

    def read(self) -> dict[bytes, bytes]:
        """All fields and their values; for another thread."""
        return {field_of(self._prefix, row): value for row, value in self._rows}


WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"


class Keyspace:
    """The keys of one group, during one command or read.

    Args:
        find: Looks a row up.
        iterate: Rows between two.
        time: The group's.
        now: For reads: the clock of this host. What has expired by it and not by `time` raises
        `MomentPassed`.
    """

    __slots__ = (
        "_below",
        "_births",
        "_find",
        "freed",
        "index",
        "iterate",
        "left",
        "mixed",
        "next_moment",
        "now",
        "ordered",
        "orphans",
        "parts",
        "purged_before",
        "space",
        "time",
        "writes",
    )

    def __init__(self, parts: Parts, find: Find, iterate: Iterate, time: int, now: int = 0) -> None:
        self.lie_in(parts)
        self._find = find
        self.iterate = iterate
        self.time = time
        self.now = now
        self.index: Index = 0
        """What the entry that is being applied marks keys with (rows.py)."""
        self._births = 0
        self.mixed = True
        """False: there were never any keys but strings that do not expire, so a write need not look at what
        it replaces."""
        self.writes: dict[bytes, bytes | None] = {}
        """Rows that were changed; None: deleted."""
        self._below: dict[bytes, bytes | None] = _NOTHING
        self.freed = Counter[int]()
        """Bytes of rows that were deleted, by the space's number."""
        self.orphans: set[int] = set()
        """Spaces where hashes were deleted."""
        self.left: list[Parts] = []
        """Where the group had its keys before it was cleared."""
        self.next_moment = 0
        """No key expires before."""
        self.ordered = set[bytes]()
        """Rows of keys that have their row in the second table, as `put` wrote it: it need not write that
        again. It was written before whatever comes now, so no power cut leaves a key without it."""

    def lie_in(self, parts: Parts) -> None:
        """Where the rows are from now on."""
        self.parts = parts
        self.purged_before = 0
        """The expiry index has no earlier row. Unlike `next_moment`, this also holds during a sweep."""
        self.space = parts.spaces[0] if len(parts.spaces) == 1 else None
        """The only space; None: there are several, and `parts` knows which one a key is in."""

    def begin(self, index: Index) -> None:
        """The next entry."""
        self.index = index
        self._births = 0

    def whole(self, change: Callable[[Keyspace, T], object], argument: T) -> object:
        """What `change` returns. If it raises, nothing of what it changed stays."""
        below, mixed = self.writes, self.mixed
        self._below, self.writes = below, {}
        try:
            result = change(self, argument)
            below.update(self.writes)
        except BaseException:
            self.mixed = mixed
            raise
        finally:
            self._below, self.writes = _NOTHING, below
        return result

    def find(self, row: bytes) -> bytes | None:
        if row in self.writes:
            return self.writes[row]
        if row in self._below:
            return self._below[row]
        return self._find(row)

    def record(self, key: bytes) -> Record | None:
        """What is at `key`, unless it has expired."""
        row = self.find((self.space or self.parts.of(key)).keys + key)
        if row is None:
            return None
        record = Record.decode(row)
        if record.expires:
            if record.expires <= self.time:
                return None
            if record.expires <= self.now:
                raise MomentPassed(key)
        return record

    def string(self, key: bytes) -> Record | None:
        """Raises: OperationError if something else is there."""
        record = self.record(key)
        if record is not None and record.kind != STRING:
            raise OperationError(WRONG_TYPE)
        return record

    def hash(self, key: bytes) -> Hash | None:
        """Raises: OperationError if something else is there."""
        record = self.record(key)
        if record is None:
            return None
        if record.kind != HASH:
            raise OperationError(WRONG_TYPE)
        return Hash(self, key, record)

    def check_reading(self, count: int) -> None:
        """Raises: OperationError when this is no read, which others need not wait for."""
        if not self.now:
            raise OperationError(
                f"ERR a transaction reads hashes of up to {FIELDS_AT_ONCE} fields, and this one has {count}"
            )

    # --- changes ------------------------------------------------------------------------------

    def put(self, key: bytes, value: bytes) -> None:
        """Set a string that does not expire, whatever was there."""
        space, writes = self.space or self.parts.of(key), self.writes
        if self.mixed:
            self._clear(key)
        row = space.keys + key
        writes[row] = STRING_HEAD + NUMBER.pack(self.index) + value
        if row not in self.ordered:
            writes[space.order_row(key)] = b""
            self.ordered.add(row)

    def write(self, key: bytes, record: Record) -> None:
        """Put `record` in the place of whatever was there."""
        self._clear(key)
        self._write(key, record)

    def change(self, key: bytes, record: Record) -> None:
        """Write back what `record` found at `key`, with another value."""
        self._write(key, record)

    def expire(self, key: bytes, record: Record, moment: int) -> None:
        """Have what `record` found at `key` expire at `moment`, 0 for never; at once, if that has passed."""
        if moment and moment <= self.time:
            self.delete(key)
            return
        if record.expires:
            self.writes[self.parts.of(key).moment_row(record.expires, key)] = None
        record.expires = moment
        self._write(key, record)

    def _write(self, key: bytes, record: Record) -> None:
        space, writes = self.space or self.parts.of(key), self.writes
        record.version = self.index
        writes[space.keys + key] = record.encode()
        writes[space.order_row(key)] = b""
        if record.expires:
            writes[space.moment_row(record.expires, key)] = b""
            self.next_moment = min(self.next_moment, record.expires)
            self.purged_before = min(self.purged_before, record.expires)
        if record.expires or record.kind != STRING:
            self.mixed = True

    def new_hash(self, key: bytes) -> Hash:
        """An empty hash at `key`, where nothing is. Written with its first field."""
        self._clear(key)
        self._births += 1
        # An entry may make a hash, delete it and make it again.
        birth = NUMBER.pack(self.index << 20 | self._births)
        return Hash(self, key, Record(HASH, self.index, 0, birth + NUMBER.pack(0)))

    def delete(self, key: bytes) -> bool:
        """Whether it was there."""
        there = self.record(key) is not None
        self._clear(key)
        space = self.space or self.parts.of(key)
        row = space.keys + key
        self.writes[row] = self.writes[space.order_row(key)] = None
        self.ordered.discard(row)
        return there

    def clear(self, space: Space) -> None:
        """Delete all keys, however many: go on in `space`, which has no rows, with the claim alone."""
        before = self.parts
        self.left.append(before.having(before.keys))
        self.lie_in(Parts((space,), keys=before.keys))
        claim = self.find(before.spaces[0].keys)
        if claim is not None and (before.keys is None or not before.keys.start):  # else it is another group's
            self.writes[space.keys] = claim

    def _clear(self, key: bytes) -> None:
        """Delete the other rows of `key`, whose own row is about to go, expired or not."""
        space = self.space or self.parts.of(key)
        row = self.find(space.keys + key)
        if row is None:
            return
        self.freed[space.number] += len(row)
        if row[0] == STRING:
            return
        record = Record.decode(row)
        if record.expires:
            self.writes[space.moment_row(record.expires, key)] = None
        if record.kind == HASH:
            fields = space.fields_of(key, record.value[: NUMBER.size])
            self.writes[space.gone_row(fields)] = b""
            self.orphans.add(space.number)

    def rows(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Rows as this command sees them."""
        changed = self._below | self.writes
        if not changed:
            return self.iterate(start, end)
        found = dict(self.iterate(start, end))
        for row, value in changed.items():
            if start <= row < end:
                if value is None:
                    found.pop(row, None)
                else:
                    found[row] = value
        return iter(sorted(found.items()))

    # --- many keys, as they are before anything is changed -----------------------------------------

    def by_key(self, start: bytes, end: bytes | None) -> Iterator[Row]:
        """Rows of keys from one to another."""
        return self.parts.by_key(self.iterate, start, end)

    def by_sum(self, start: int) -> Iterator[Row]:
        """Rows of keys in the order of their sums, from one on."""
        return self.parts.by_sum(self.iterate, start)

    def by_moment(self, start: int) -> Iterator[Row]:
        """Rows of keys in the order in which they expire, from a moment on."""
        return self.parts.by_moment(self.iterate, start)


class Hash:
    """A hash while a command looks at it or changes it."""

    __slots__ = ("_key", "_keys", "_prefix", "count", "record")

    def __init__(self, keys: Keyspace, key: bytes, record: Record) -> None:
        birth, count = record.value[: NUMBER.size], record.value[NUMBER.size :]
        self._keys = keys
        self._key = key
        self.record = record
        self._prefix = keys.parts.of(key).fields_of(key, birth)
        self.count: int = NUMBER.unpack(count)[0]

    def get(self, field: bytes) -> bytes | None:
        return self._keys.find(field_row(self._prefix, field))

    def set(self, field: bytes, value: bytes) -> bool:
        """Whether it is a new one."""
        if type(value) is not bytes:  # the store would refuse it only later, with all else in its batch
            raise TypeError(f"a field's value is bytes, not {type(value).__name__}")
        row = field_row(self._prefix, field)
        new = self._keys.find(row) is None
        self._keys.writes[row] = value
        self.count += new
        return new

    def remove(self, field: bytes) -> bool:
        """Whether it was there."""
        row = field_row(self._prefix, field)
        there = self._keys.find(row) is not None
        if there:
            self._keys.writes[row] = None
            self.count -= 1
        return there

    def save(self) -> None:
        """Write the key's row after changes of fields. A hash without fields is gone."""
        if self.count:
            self.record.value = self.record.value[: NUMBER.size] + NUMBER.pack(self.count)
            self._keys.change(self._key, self.record)
        else:
            self._keys.delete(self._key)

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """All fields and their values.

        Raises:
            TooMany: For the host's thread.
        """
        if self.count > FIELDS_AT_ONCE:
            self._keys.check_reading(self.count)
            raise TooMany(self._prefix, self._rows(0))
        return ((field_of(self._prefix, row), value) for row, value in self._rows(0))

    def first(self, count: int) -> list[tuple[bytes, bytes]]:
        """Up to `count` fields in the order of their sums, and their values."""
        return [(field_of(self._prefix, row), value) for row, value in islice(self._rows(0), count)]

    def scan(self, start: int, count: int) -> tuple[int, list[tuple[bytes, bytes]]]:
        """Some `count` fields in the order of their sums from `start` on, and where to go on; 0: nowhere."""
        if self.count > FIELDS_AT_ONCE:
            self._keys.check_reading(self.count)
        found: list[tuple[bytes, bytes]] = []
        at = len(self._prefix)
        last = b""
        for row, value in self._rows(start):
            total = row[at : at + 4]
            if len(found) >= count and total != last:  # those of one sum stay together
                return int.from_bytes(total, "big"), found
            last = total
            found.append((row[at + 4 :], value))
        return 0, found

    def _rows(self, start: int) -> Iterator[Row]:
        return self._keys.rows(self._prefix + start.to_bytes(4, "big"), after(self._prefix))
