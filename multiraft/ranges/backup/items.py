"""Reads the items of a backup, in parts that can be loaded into a running database. All of it blocks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from multiraft.ranges.backup.chain import Chain
from multiraft.ranges.backup.pages import tables
from multiraft.ranges.model.item import Pair
from multiraft.ranges.model.limits import BYTES_MAX, FIRST_KEY
from multiraft.ranges.state.rows import KEY_AT, NUMBER, Head, Space
from multiraft.types import KeyRange

PART_BYTES: Final = 128 << 10
PART_FIELDS: Final = 2000
CALL_BYTES: Final = BYTES_MAX - (64 << 10)
"""Of a part together with its item's value."""


class Part(NamedTuple):
    """Some fields of an item."""

    fields: list[Pair]
    size: int
    is_last: bool


class SavedItems:
    """The items of a span. Fields are read in one pass, so `parts` must be called in key order."""

    def __init__(self, chain: Chain, start: bytes, end: bytes | None) -> None:
        fields, self._items, _ = tables(KeyRange(start or FIRST_KEY, end))
        self._chain, self._rows = chain, chain.rows(*fields)
        self._row = next(self._rows, None)

    def heads(self) -> Iterator[tuple[bytes, Head]]:
        for row, value in self._chain.rows(*self._items):
            yield row[KEY_AT - NUMBER.size :], Head.decode(value)

    def _fields(self, key: bytes, head: Head) -> Iterator[Pair]:
        prefix = Space.of(0).fields_of(key, head.birth)[NUMBER.size :]
        while self._row is not None and self._row[0][: len(prefix)] <= prefix:
            (row, value), self._row = self._row, next(self._rows, None)
            if row.startswith(prefix):
                yield row[len(prefix) :], value

    def parts(self, key: bytes, head: Head) -> Iterator[Part]:
        fields, size = list[Pair](), len(key)
        for name, value in self._fields(key, head) if head.birth else ():
            if fields and (size + len(name) + len(value) > PART_BYTES or len(fields) >= PART_FIELDS):
                yield Part(fields, size, is_last=False)
                fields, size = [], len(key)
            fields.append((name, value))
            size += len(name) + len(value)
        if size + len(head.value) > CALL_BYTES and fields:
            yield Part(fields, size, is_last=False)
            fields, size = [], len(key)
        yield Part(fields, size, is_last=True)
