"""The port's part in the host's memory budget.

The port counts in plain integers (`Buffered`), because a reservation for each command would cost more than
the command. After each turn it exchanges its totals with the other front ends. Neither side can take all of
a pool from the other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, TypeVar

from multiraft.admin.memory import HELD_BYTES, POOL_BYTES, MemoryBudget, Pool, Reservation
from multiraft.kv.redis.limits import COMMAND_BYTES_MAX, Buffered
from multiraft.ranges import Database, Transaction

T = TypeVar("T")

FOREIGN_BYTES_MAX: Final = POOL_BYTES * 3 // 4
FOREIGN_HELD_BYTES_MAX: Final = HELD_BYTES - COMMAND_BYTES_MAX
FEW_FIELDS: Final = 20_000
FEW_BYTES: Final = 2 << 20
COMPUTING_BYTES: Final = 32 << 20
"""Reserved by a command that computes with more of either. Two do not fit, but other requests do."""

current_command: ContextVar[tuple[MemoryBudget, Reservation]] = ContextVar("multiraft_redis_command")


class _NoRoom(Exception):
    """Its argument is the size."""


def reserve_work(size: int) -> None:
    """Let the current command use `size` bytes until it ends. Only in the body of `transact_within`."""
    found = current_command.get(None)
    if found is not None and not found[0].running.try_reserve(found[1], size):
        raise _NoRoom(size)


def reserve_fields(count: int) -> None:
    """Call it before reading `count` fields to compute with."""
    if count > FEW_FIELDS:
        reserve_work(COMPUTING_BYTES)


def _reserve_bytes(size: int) -> None:
    if size > FEW_BYTES:
        reserve_work(COMPUTING_BYTES)


async def transact_within(db: Database, body: Callable[[Transaction], Awaitable[T]]) -> T:
    """A transaction that turns out large starts again when it has memory. Raises: ProposalDropped."""

    def metered(tx: Transaction) -> Awaitable[T]:
        tx._meter = _reserve_bytes
        return body(tx)

    while True:  # each round has a larger reservation
        try:
            return await db.transact(metered)
        except _NoRoom as error:
            (size,) = error.args
        # Not in the body: the command that has the memory may need this one's locks or script process.
        memory, work = current_command.get()
        await memory.admit(work, size)


class Shares:
    """Adds the port's bytes to `memory`, and those of the other front ends to `total`."""

    def __init__(self, memory: MemoryBudget, total: Buffered) -> None:
        self._memory, self._total = memory, total
        self._own, self._others = Buffered(), Buffered()

    def exchange(self) -> None:
        memory, total, own, others = self._memory, self._total, self._own, self._others
        foreign = memory.held - own.requests
        own.requests, others.requests = total.requests - others.requests, min(foreign, FOREIGN_HELD_BYTES_MAX)
        total.requests, memory.held = own.requests + others.requests, own.requests + foreign
        if total.running or own.running or memory.running.used:
            size = total.running - others.running
            own.running, others.running = _exchange(memory.running, own.running, size)
            total.running = size + others.running
        if total.replies or own.replies or memory.replies.used:
            size = total.replies - others.replies
            own.replies, others.replies = _exchange(memory.replies, own.replies, size)
            total.replies = size + others.replies


def _exchange(pool: Pool, before: int, size: int) -> tuple[int, int]:
    """Returns what the pool counts for the port, and what the port counts for the others."""
    own = min(size, FOREIGN_BYTES_MAX)
    pool.ordinary += own - before
    if own < before:
        pool.wake()
    return own, min(pool.used - own, FOREIGN_BYTES_MAX)
