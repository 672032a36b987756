"""Limits the memory of answers that applications' machines have built and no task has taken yet.

All queries behind one read barrier run together, and an answer's size is known only once it is built. So a
query that finds the budget spent is deferred without running, and then takes its turn with few others.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio

from multiraft import native
from multiraft.runtime.shares import Lines
from multiraft.types import GroupId

BUDGET_BYTES: Final = 16 << 20
TURNS: Final = 4
"""Deferred queries that run at once, each of another group."""
DEFERRED: Final = object()


class _Budget:
    def __init__(self) -> None:
        self.held, self.lock = 0, threading.Lock()
        self.lines, self.turns = Lines(), trio.Semaphore(TURNS)


_budget = trio.lowlevel.RunVar[_Budget | None]("answers")


class BudgetedQuery:
    """A request to a `Guarded` machine. The hosts of one event loop share a budget."""

    __slots__ = ("_budget", "_is_released", "_request", "_size")

    def __init__(self, request: object) -> None:
        if (budget := _budget.get(None)) is None:
            _budget.set(budget := _Budget())
        self._budget, self._request = budget, request
        self._size, self._is_released = 0, False

    def run(self, query: Callable[[object], object]) -> object:
        """In the machine's thread. Returns the answer or `DEFERRED`."""
        budget = self._budget
        if self._is_released or budget.held >= BUDGET_BYTES:
            return DEFERRED
        size = _size_of(answer := query(self._request))
        with budget.lock:
            if not self._is_released:  # its task may have been cancelled meanwhile
                budget.held += size
                self._size = size
        return answer

    def release(self) -> None:
        with self._budget.lock:
            self._budget.held -= self._size
            self._is_released = True

    @asynccontextmanager
    async def turn(self, group: GroupId) -> AsyncIterator[None]:
        async with self._budget.lines.enter(group), self._budget.turns:
            yield


def _size_of(answer: object) -> int:
    try:
        return len(answer if isinstance(answer, (bytes, str)) else native.dumps(answer))
    except Exception:  # the router reports what cannot be encoded
        return 0
