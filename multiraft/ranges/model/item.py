"""What a function sees: one key with its value, expiry, tag and ordered fields.

An item buffers its changes. Nothing reaches the range until every call of the request has succeeded, so a
rollback just drops the item.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import islice
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple, Protocol

from multiraft.ranges.model.limits import TIME_MAX, check_bytes

Pair = tuple[bytes, bytes]

INCOMPLETE: Final = 1 << 62
"""Added to an item's number of fields while `restore --live` loads them, which no application can do. The
item has its value meanwhile, and can be replaced or deleted. Its fields, and other changes, are refused."""


class Effect(NamedTuple):
    """What a request does to one item. A prepared transaction stores these as its intents."""

    key: bytes
    value: bytes | None
    """None: the item is deleted."""
    tag: int
    expires_ms: int
    field_count: int
    replaced: bool
    """The fields that the item had before are gone."""
    fields: Mapping[bytes, bytes | None]
    """Changed fields; None deletes one."""


class StoredFields(Protocol):
    """The fields of an item as they were before the request."""

    def get(self, name: bytes) -> bytes | None: ...

    def scan(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[Pair]: ...


class Interruptible(Protocol):
    """What can interrupt a function (machine/watchdog.py)."""

    def pause(self) -> None: ...

    def resume(self) -> None: ...


class OverLimit(BaseException):
    """A call has touched too many fields. Not an `Exception`, so that the function does not swallow it."""


class Item:
    """One key of the database: the unit that is locked, and that is never split between ranges.

    `Item(key)` makes a missing item in memory, which is enough to unit-test a function.

    Attributes:
        key: The key.
        mark: At least `version`. If the item is missing, it gets a higher version when it is created.
    """

    __slots__ = (
        "_changes",
        "_count",
        "_expired_ms",
        "_expires_ms",
        "_fields_max",
        "_now_ms",
        "_replaced",
        "_stored",
        "_tag",
        "_time_used",
        "_touched",
        "_value",
        "_version",
        "_version_used",
        "_watchdog",
        "_writes",
        "_written_bytes",
        "key",
        "mark",
    )

    def __init__(self, key: bytes, now_ms: int = 0) -> None:
        self.key = key
        self._now_ms = now_ms
        self._time_used = self._version_used = False
        self.mark = self._expired_ms = 0
        self._version = self._tag = self._expires_ms = self._count = self._writes = self._written_bytes = 0
        self._value: bytes | None = None
        self._stored: StoredFields | None = None
        self._changes: dict[bytes, bytes | None] = {}
        self._replaced = True
        self._fields_max: float = inf
        self._watchdog: Interruptible | None = None
        self._touched: set[bytes] | None = None
        """Names of the fields that the current call has used."""

    @property
    def now_ms(self) -> int:
        """The time in milliseconds since 1970. All calls of a batch or transaction get the same one."""
        self._time_used = True
        return self._now_ms

    @now_ms.setter
    def now_ms(self, now_ms: int) -> None:
        self._now_ms = now_ms

    @property
    def version(self) -> int:
        """Identifies the item's state before this batch or transaction; 0 if it was missing.

        A later state of the key has a higher version, also after a restore.
        """
        self._version_used = True
        return self._version

    @version.setter
    def version(self, version: int) -> None:
        self._version = version

    @property
    def value(self) -> bytes | None:
        """The value, or None if the item is missing. Assigning None deletes the item."""
        return self._value

    @value.setter
    def value(self, value: bytes | None) -> None:
        if value is None:
            self.delete()
            return
        check_bytes(value, "a value")
        self._check_complete()
        self._value = value
        self._writes += 1

    @property
    def expires_ms(self) -> int:
        """When the item expires, in milliseconds since 1970; 0 for never."""
        return self._expires_ms

    @expires_ms.setter
    def expires_ms(self, when: int) -> None:
        self._check_complete()
        self._expires_ms = _number(when, "expires_ms", TIME_MAX)
        self._writes += 1

    @property
    def tag(self) -> int:
        """A number from 0 to 255 with which the application marks the item's type."""
        return self._tag

    @tag.setter
    def tag(self, tag: int) -> None:
        self._check_complete()
        self._tag = _number(tag, "tag", 255)
        self._writes += 1

    @property
    def fields(self) -> Fields:
        """The item's fields, ordered by name."""
        self._check_complete()
        return Fields(self)

    def delete(self) -> None:
        """Delete the item with its fields, expiry and tag. The cost does not depend on its size."""
        self._value = self._stored = None
        self._tag = self._expires_ms = self._count = 0
        self._changes = {}
        self._replaced = True
        self._writes += 1

    def _check_complete(self) -> None:
        if self._count >= INCOMPLETE:
            raise RuntimeError(
                f"key {self.key!r:.100} is being restored: wait for `restore --live`, or run it again"
            )

    def _touch(self, names: Iterable[bytes]) -> None:
        if self._fields_max == inf:
            return
        if self._touched is None:
            self._touched = set()
        self._touched.update(names)
        if len(self._touched) > self._fields_max:
            raise OverLimit

    def _expect(self, steps: int) -> None:
        """Announce work that is like touching so many fields, so that a long call moves to a worker first."""
        if steps > self._fields_max:
            raise OverLimit

    def _effect(self, key: bytes) -> Effect:
        return tuple.__new__(
            Effect,
            (key, self._value, self._tag, self._expires_ms, self._count, self._replaced, self._changes),
        )

    def _redo(self, effect: Effect) -> None:
        """Continue from an intent that the same transaction prepared earlier."""
        _, self._value, self._tag, self._expires_ms, self._count, self._replaced, changes = effect
        self._changes = dict(changes)
        if self._replaced:
            self._stored = None


class Fields:
    """An ordered map of bytes to bytes inside an item. Only the fields that a call uses are read."""

    __slots__ = ("_item",)

    def __init__(self, item: Item) -> None:
        self._item = item

    def __len__(self) -> int:
        return self._item._count

    def get(self, name: bytes) -> bytes | None:
        """Return a field's value, or None."""
        check_bytes(name, "a field name")
        item = self._item
        item._touch((name,))
        if name in item._changes:
            return item._changes[name]
        return None if item._stored is None else item._stored.get(name)

    def put(self, name: bytes, value: bytes) -> bool:
        """Set a field and return whether it is new. A missing item is created with the value `b""`."""
        check_bytes(value, "a field's value")
        item, new = self._item, self.get(name) is None
        if item._value is None:
            item._value = b""
        item._changes[name] = value
        item._count += new
        item._writes += 1
        item._written_bytes += len(name) + len(value)
        return new

    def delete(self, name: bytes) -> bool:
        """Delete a field and return whether it existed. The item stays, even without fields."""
        if self.get(name) is None:
            return False
        item = self._item
        item._changes[name] = None
        item._count -= 1
        item._writes += 1
        return True

    def scan(
        self, start: bytes = b"", end: bytes | None = None, *, limit: int | None = None, reverse: bool = False
    ) -> list[Pair]:
        """Return up to `limit` pairs of name and value with `start <= name < end`.

        With `reverse`, the same span is read from its end.
        """
        check_bytes(start, "start")
        if end is not None:
            check_bytes(end, "end")
        item = self._item
        most = min(item._count, item._fields_max + 1)
        if limit is not None:
            most = min(most, _number(limit, "limit", TIME_MAX))
        if not most or (end is not None and end <= start):
            return []
        watchdog = item._watchdog
        if watchdog is not None:
            watchdog.pause()  # a scan flushes the host's batch and takes locks
        try:
            stored = iter(()) if item._stored is None else item._stored.scan(start, end, reverse)
            found = [*islice(overlay(stored, item._changes, start, end, reverse), int(most))]
        finally:
            if watchdog is not None:
                watchdog.resume()
        item._touch(map(itemgetter(0), found))
        return found


def overlay(
    stored: Iterator[Pair],
    changes: Mapping[bytes, bytes | None],
    start: bytes,
    end: bytes | None,
    reverse: bool = False,
) -> Iterator[Pair]:
    """Merge ordered pairs with the `changes` between `start` and `end`, in which None deletes a pair."""
    if not changes:
        return stored
    added = [
        (name, value)
        for name, value in changes.items()
        if value is not None and start <= name and (end is None or name < end)
    ]
    kept = (pair for pair in stored if pair[0] not in changes)
    if not added:
        return kept
    return iter(merge(kept, sorted(added, reverse=reverse), key=itemgetter(0), reverse=reverse))


def _number(value: int, what: str, highest: int) -> int:
    if not isinstance(value, int):
        raise TypeError(f"{what} must be an integer, not {type(value).__name__}")
    if not 0 <= value <= highest:
        raise ValueError(f"{what} must be between 0 and {highest}")
    return int(value)
