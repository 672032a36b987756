"""Reads whose results wait for reply memory without taking any meanwhile."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from multiraft.admin.memory import Pool, Reservation
from multiraft.engine.groups.later import Later
from multiraft.ranges import Database, Seen

Size = Callable[[Sequence[Any]], int]


async def read_within(
    db: Database,
    calls: Sequence[Sequence[Any]],
    pool: Pool,
    space: Reservation,
    size_of: Size,
    watch: Sequence[Seen] = (),
) -> Sequence[Any]:
    """Run a read-only batch, with `size_of(results)` reserved. It runs again if it has to wait for that."""
    while True:
        read = _Read(pool, space, size_of)
        db.pipeline().batch(calls, read, watch=watch)
        try:
            found: Sequence[Any] | int = await read.done
        finally:
            read.listening = False
        if not isinstance(found, int):
            return found
        await pool.reserve(space, found)


class _Read:
    """Replaces results that do not fit by their size. All reads of a barrier end before any task runs."""

    def __init__(self, pool: Pool, space: Reservation, size_of: Size) -> None:
        self._pool, self._space, self._size_of = pool, space, size_of
        self.done = Later()
        self.listening = True

    def resolve(self, results: Any) -> None:
        if self.listening:
            size = self._size_of(results)
            self.done.resolve(results if self._pool.try_reserve(self._space, size) else size)

    def fail(self, error: Exception) -> None:
        self.done.fail(error)
