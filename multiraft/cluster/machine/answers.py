"""Limits the memory of answers that applications' machines have built and no task has taken yet.

All queries behind one read barrier run together, and an answer's size is known only once it is built. So a
query that finds the budget and its group's share spent is deferred without running, and submitted again. It
waits only for answers of its own group, and the oldest deferred query always runs.

A query that says it is slow is deferred likewise, until it has one of the host's `SlowTurns`.
"""

from __future__ import annotations

import marshal
import threading
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from itertools import islice
from typing import Any, Final

import trio

from multiraft.engine.groups.machine_pool import SlowTurns
from multiraft.runtime.asker import ASKER, Interrupted
from multiraft.runtime.shares import Limiter

BUDGET_BYTES: Final = 16 << 20
SHARE_BYTES: Final = 1 << 20
"""What a group may hold whatever the others do."""
SMALL_BYTES: Final = 4 << 10
"""Answers up to this size are not counted: their tasks take as much."""
RETRYING_MAX: Final = 64
"""Deferred queries of one group that are submitted again together. The others wait in order."""
OBJECT_BYTES: Final = 64
DEFERRED: Final = object()


class _Budget:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.held = 0
        self.shares = Limiter(share=SHARE_BYTES)
        self.deferred: dict[Hashable, list[BudgetedQuery]] = {}
        self.lines = Limiter(share=RETRYING_MAX)


_budget = trio.lowlevel.RunVar[_Budget | None]("answers")


class BudgetedQuery:
    """A request to a `Guarded` machine. The hosts of one event loop share a budget."""

    __slots__ = ("_budget", "_group", "_interrupt", "_is_released", "_is_slow", "_request", "_size", "_turns")

    def __init__(self, group: Hashable, request: object, turns: SlowTurns | None = None) -> None:
        if (budget := _budget.get(None)) is None:
            _budget.set(budget := _Budget())
        self._budget, self._group, self._request = budget, group, request
        self._size, self._is_released = 0, False
        self._turns, self._is_slow = turns, False
        self._interrupt: Callable[[], None] | None = None

    def run(self, query: Callable[[object], object]) -> object:
        """In the machine's thread. Returns the answer or `DEFERRED`."""
        budget = self._budget
        if self._is_released or (budget.held >= BUDGET_BYTES and self._must_wait()):
            return DEFERRED
        before = ASKER.set(self)
        try:
            answer = query(self._request)
        except Interrupted:
            return DEFERRED
        finally:
            ASKER.reset(before)
        if (size := estimated_bytes(answer)) > SMALL_BYTES:
            with budget.lock:
                if not self._is_released:  # its task may have been cancelled meanwhile
                    self._size = size
                    budget.held += size
                    budget.shares.charge(self._group, size)
        return answer

    @property
    def held_bytes(self) -> int:
        return self._size

    def anew(self) -> BudgetedQuery:
        """To submit again after this one was released. If it has proved slow, it first waits for a turn."""
        query = BudgetedQuery(self._group, self._request, self._turns)
        query._is_slow = self._is_slow
        return query

    def may_be_slow(self) -> bool:
        """Implements `Asker`."""
        with self._budget.lock:  # or it could take a turn after `release`
            return self._takes_turn()

    def _takes_turn(self) -> bool:
        if self._is_released or self._turns is None:
            return not self._is_released
        self._is_slow = True
        return self._turns.try_take(self)

    def set_interrupt(self, interrupt: Callable[[], None] | None) -> None:
        """Implements `Asker`."""
        with self._budget.lock:
            self._interrupt = interrupt
        if self._turns is not None:
            self._turns.watch(self._interrupt_unless_wanted, is_running=interrupt is not None)

    def _interrupt_unless_wanted(self) -> None:
        with self._budget.lock:  # or it could hit the machine's next call
            if self._interrupt is not None and not self._takes_turn():
                self._interrupt()

    async def wait_turn(self) -> None:
        """Before a deferred query is submitted again."""
        await trio.lowlevel.checkpoint()
        if self._is_slow and self._turns is not None:
            await self._turns.take(self)

    def _must_wait(self) -> bool:
        budget = self._budget
        with budget.lock:
            is_oldest = self in budget.deferred.get(self._group, [])[:1]
            return not (is_oldest or budget.shares.has_room(self._group))

    @asynccontextmanager
    async def retrying(self) -> AsyncIterator[None]:
        budget = self._budget
        async with budget.lines.hold(self._group):
            (line := budget.deferred.setdefault(self._group, [])).append(self)
            try:
                yield
            finally:
                line.remove(self)
                if not line:
                    del budget.deferred[self._group]

    def release(self) -> None:
        with self._budget.lock:
            self._is_released = True
            if self._interrupt is not None:
                self._interrupt()
            if self._size:
                self._budget.held -= self._size
                self._budget.shares.give_back(self._group, self._size)
        if self._is_slow and self._turns is not None:
            self._turns.leave(self)


def estimated_bytes(value: Any, depth: int = 4) -> int:
    """`marshal` is faster than CBOR and consumes no iterator. What it refuses is sampled."""
    if isinstance(value, (bytes, str)):
        return len(value)
    try:
        return len(marshal.dumps(value))
    except ValueError:
        if not (depth and isinstance(value, (list, tuple, dict, set, frozenset)) and value):
            return OBJECT_BYTES
    items = value.values() if isinstance(value, dict) else value
    sample = [*islice(items, 0, None, len(value) // 4 | 1)]  # odd, for lists that alternate keys and values
    return sum(estimated_bytes(each, depth - 1) for each in sample) * len(value) // len(sample)
