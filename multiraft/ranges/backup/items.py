"""Reads the items of a backup, as calls that load them into a running database. All of it blocks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, Final

from multiraft.ranges.backup.chain import Chain
from multiraft.ranges.backup.pages import tables
from multiraft.ranges.model.item import Pair
from multiraft.ranges.model.limits import FIRST_KEY
from multiraft.ranges.model.standard import LOADING
from multiraft.ranges.state.rows import KEY_AT, NUMBER, Head, Space
from multiraft.types import KeyRange

PART_BYTES: Final = 128 << 10
PART_FIELDS: Final = 2000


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

    def parts(self, key: bytes, head: Head, *, overwrite: bool) -> Iterator[tuple[list[Any], int]]:
        """The arguments of `standard.load` for each part of an item, and their size."""
        after: bytes | bool = overwrite
        fields, size = list[Pair](), len(key) + len(head.value)
        for name, value in self._fields(key, head) if head.birth else ():
            if size + len(name) + len(value) > PART_BYTES or len(fields) >= PART_FIELDS:
                marker = LOADING + os.urandom(8).hex().encode()
                yield [after, marker, 0, head.expires, fields], size
                after, fields, size = marker, [], 0
            fields.append((name, value))
            size += len(name) + len(value)
        if isinstance(after, bytes):  # a large field and a large value may not fit one call
            yield [after, after, 0, head.expires, fields], size
            fields = []
        yield [after, head.value, head.tag, head.expires, fields], size
