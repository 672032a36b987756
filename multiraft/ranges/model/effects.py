"""Effects as entries and messages carry them, and as a layer over stored items. No I/O.

A *packed* effect is `[key, value, tag, expires_ms, field count, replaced, field names, field values]`. In a
request that version 0.3 evaluated, a large value can be a *splice* of the item's old value: `[prefix length,
suffix length, the bytes between them, CRC-32 of the result]`. Splices are only read.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from heapq import merge
from typing import Any, Final, cast
from zlib import crc32

from multiraft.database_errors import TransactionTooLarge
from multiraft.ranges.model.item import Effect, Item, Pair, StoredFields
from multiraft.ranges.model.limits import BYTES_MAX, DELETED_BYTES_MAX, TIME_MAX, WRITES_TOO_MUCH

Packed = Sequence[Any]

FIELD_ALLOWANCE: Final = 16
FIELD_BYTES_MIN: Final = 8
"""A field's position, score or checksum does not count towards `BYTES_MAX`, down to this size."""

_make: Final = tuple.__new__


def pack(effect: Effect) -> list[Any]:
    key, value, tag, expires, count, replaced, fields = effect
    return [key, value, tag, expires, count, replaced, [*fields], [*fields.values()]]


def unpack(packed: Packed) -> Effect:
    """The value must not be a splice."""
    key, value, tag, expires, count, replaced, names, values = packed
    fields = dict(zip(names, values, strict=True)) if names else {}
    return _make(Effect, (key, value, tag, expires, count, replaced, fields))


def put_effect(key: bytes, value: bytes | None) -> Effect:
    return _make(Effect, (key, value, 0, 0, 0, True, {}))


def is_packed(packed: Any, may_splice: bool = False) -> bool:
    """Whether a replica can store it."""
    if type(packed) is not list or len(packed) != 8:
        return False
    key, value, tag, expires, count, replaced, names, values = packed
    if type(names) is not list or type(values) is not list or len(names) != len(values):
        return False
    for each in names:
        if type(each) is not bytes:
            return False
    for each in values:
        if each is not None and type(each) is not bytes:
            return False
    return (
        type(key) is bytes
        and len(key) > 0
        and (value is None or type(value) is bytes or (may_splice and _is_splice(value)))
        and _is_up_to(tag, 255)
        and _is_up_to(expires, TIME_MAX)
        and _is_up_to(count, TIME_MAX)
        and type(replaced) is bool
    )


def _is_up_to(number: Any, highest: int) -> bool:
    return type(number) is int and 0 <= number <= highest


def _is_splice(value: Any) -> bool:
    return type(value) is list and [*map(type, value)] == [int, int, bytes, int]


def redo(item: Item, _frees_space: bool, *rest: Any) -> None:
    """The built-in function `.effect`. `rest` is a packed effect without its key."""
    effect = unpack((item.key, *rest))
    if effect.replaced:
        item.delete()
    _, item._value, item._tag, item._expires_ms, item._count, _, fields = effect
    item._changes = (
        {**item._changes, **fields} if item._changes else cast("dict[bytes, bytes | None]", fields)
    )
    item._written_bytes += field_bytes(effect)[0]
    item._writes += 1


def field_bytes(effect: Effect) -> tuple[int, int]:
    """What the fields that it writes count towards the limit, and the size of the names that it deletes."""
    written = deleted = 0
    for name, value in effect.fields.items():
        if value is None:
            deleted += len(name)
        else:
            size = len(name) + len(value)
            written += size if size <= FIELD_BYTES_MIN else max(size - FIELD_ALLOWANCE, FIELD_BYTES_MIN)
    return written, deleted


def check_effect_bytes(written: int, deleted: int, max_bytes: int = 0) -> None:
    if written > max(BYTES_MAX, max_bytes):
        raise TransactionTooLarge(WRITES_TOO_MUCH)
    if deleted > DELETED_BYTES_MAX:
        raise TransactionTooLarge(
            f"a call or transaction can delete at most {DELETED_BYTES_MAX} bytes of field names"
        )


def unpack_spliced(packed: Packed, old: bytes) -> tuple[Effect, bool]:
    """Splice `old`. Also returns whether that gives the value which the leader computed."""
    prefix, suffix, between, crc = packed[1]
    value = b"".join((old[:prefix], between, old[max(len(old) - suffix, 0) :]))
    return unpack((packed[0], value, *packed[2:])), crc32(value) == crc


class Layer:
    """Consecutive effects on one item that are not stored yet.

    Attributes:
        last: The latest of them, which has the value, tag, expiry and field count.
        version: For its owner's use.
    """

    __slots__ = ("_below", "_hidden", "_sorted", "fields", "last", "replaced", "version")

    def __init__(self, effect: Effect) -> None:
        self.last, self.replaced, self.fields, self.version = effect, effect.replaced, dict(effect.fields), 0
        self._below: StoredFields | None = None
        self._sorted: list[bytes] | None = None
        """The names of `fields` that are not deleted, once a scan has needed them."""
        self._hidden: dict[tuple[bytes, bytes | None, bool], bytes] | None = None
        """For a scan, the name up to which `fields` hides all stored ones. It keeps a loop of pops linear."""

    def add(self, effect: Effect) -> None:
        self.last = effect
        if effect.replaced:
            self.replaced, self.fields, self._sorted = True, {}, None
        if self._sorted is not None and len(effect.fields) < 64:
            for name, value in effect.fields.items():
                if self.fields.get(name) is not None:
                    del self._sorted[bisect_left(self._sorted, name)]
                if value is not None:
                    insort(self._sorted, name)
        else:
            self._sorted = None
        self.fields.update(effect.fields)

    def total(self) -> Effect:
        """One effect that does what all of them do."""
        return self.last._replace(replaced=self.replaced, fields=self.fields)

    def cover(self, item: Item, is_fixed: bool = False) -> Item:
        """Make a freshly loaded item show these effects, as if they were stored.

        Args:
            is_fixed: The stored item is the same as in all earlier calls.
        """
        _, item._value, item._tag, item._expires_ms, item._count, _, _ = self.last
        self._below = None if self.replaced else item._stored
        item._replaced = item._value is None
        item._stored = self if item._count else None
        if is_fixed and (self._hidden is None or len(self._hidden) > 64):
            self._hidden = {}
        return item

    def uncover(self) -> None:
        """Let go of the stored fields, which may pin files."""
        self._below = None

    def get(self, name: bytes) -> bytes | None:
        if name in self.fields:
            return self.fields[name]
        return None if self._below is None else self._below.get(name)

    def scan(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[Pair]:
        if self._sorted is None:
            self._sorted = sorted([name for name, value in self.fields.items() if value is not None])
        names = self._sorted
        found = range(bisect_left(names, start), len(names) if end is None else bisect_left(names, end))
        own = ((names[at], self.fields[names[at]] or b"") for at in (found[::-1] if reverse else found))
        stored = self._scan_below(start, end, reverse)
        return iter(merge(own, stored, reverse=reverse)) if found else stored

    def _scan_below(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[Pair]:
        hidden, scan = self._hidden, (start, end, reverse)
        if hidden and scan in hidden:
            start, end = (start, hidden[scan]) if reverse else (hidden[scan], end)
        for pair in () if self._below is None else self._below.scan(start, end, reverse):
            if pair[0] not in self.fields:
                hidden = None
                yield pair
            elif hidden is not None:
                hidden[scan] = pair[0]
