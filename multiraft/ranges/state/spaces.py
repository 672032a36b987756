"""The spaces of a host's folder: which were given out, and which of them groups still have keys in."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import cbor2

from multiraft.errors import StorageFailed
from multiraft.ranges.state.cleaner import Cleaner
from multiraft.ranges.state.parts import NOWHERE, Parts
from multiraft.ranges.state.rocks import Database
from multiraft.ranges.state.rows import DELETED, HISTORIES, NUMBER, PARTS, SIDES, SPACES_ROW, Space, after
from multiraft.ranges.state.shares import deleted_share

DELETED_MAX: Final = 10_000
"""Deleted keys that are passed over to learn whether there are others: a few milliseconds."""


def history_parts(row: bytes | None) -> Parts:
    """The spaces that an "o" row refers to."""
    return Parts(() if row is None else tuple(map(Space.of, cbor2.loads(row)[0])))


class Spaces:
    """Any thread may call any method."""

    def __init__(self, database: Database, cleaner: Cleaner) -> None:
        self._database = database
        self._cleaner = cleaner
        self._lock = threading.Lock()
        self._last = NUMBER.unpack(database.get(SPACES_ROW) or bytes(8))[0]
        rows = database.iterate(PARTS, after(SIDES))
        self._uses = Counter(space.number for _, row in rows for space in Parts.decode(row).spaces)
        """How many parts of groups are in a space, by its number."""
        for _, row in database.iterate(HISTORIES, after(HISTORIES)):
            self._uses.update(space.number for space in history_parts(row).spaces)

    def new(self) -> Space:
        """A space that nothing was ever in. It has a part already."""
        with self._lock:
            # Written at once. Workers take spaces, too: left to the end of a batch, a lower number could be
            # written behind a higher one, and after a restart two groups would get one space.
            self._last += 1
            self._uses[self._last] += 1
            self._database.write({SPACES_ROW: NUMBER.pack(self._last)})
            return Space.of(self._last)

    def changed(self, before: Iterable[Space], now: Iterable[Space]) -> None:
        """Parts of groups that were in the first spaces are in the others now."""
        with self._lock:
            self._uses.update([space.number for space in now])
            self._uses.subtract([space.number for space in before])

    def has_keys(self, parts: Parts) -> bool:
        """Whether a group has keys there. Also true where so many were deleted that it takes long to tell."""
        few = partial(self._database.iterate, deleted_max=DELETED_MAX)
        try:
            return next(parts.by_key(few, b"\0", None), None) is not None
        except StorageFailed:
            return True

    def leave(self, parts: Parts) -> tuple[dict[bytes, bytes | None], Callable[[], None]]:
        """A group gives up its keys: what to write of that, and what to do once it is written."""
        rows: dict[bytes, bytes | None] = {}
        jobs: list[Callable[[], None]] = []
        for space, keys in parts.having(parts.own).pieces():
            if space.number == NOWHERE.number:
                continue
            with self._lock:
                self._uses[space.number] -= 1
                alone = self._uses[space.number] <= 0
                if alone:
                    del self._uses[space.number]
            if alone:
                rows[DELETED + space.start] = b""
                jobs.append(partial(self._cleaner.delete, space))
            elif keys is not None:  # else nobody knows which are the group's, and they stay
                row, value = deleted_share(space, keys)
                rows[row] = value
                jobs.append(partial(self._cleaner.delete, space, keys))

        def delete() -> None:
            for job in jobs:
                job()

        return rows, delete
