"""Counts the results of `apply` towards the memory for replies.

A proposal's result cannot be built again later, as a query's can. So while the budget is spent, it is the
group that waits: see `Applier.tick`.
"""

from __future__ import annotations

from collections.abc import Sequence

from multiraft.admin.memory import POOL_BYTES, MemoryBudget
from multiraft.cluster.machine.answers import estimated_bytes
from multiraft.engine.host.host import Host


class ResultBudget:
    """Implements `Replies`."""

    def __init__(self, host: Host, memory: MemoryBudget) -> None:
        self._engine, self._memory = host.upper.engine, memory

    def attach(self) -> None:
        """For as long as the host is open."""
        self._engine.attach_replies(self)

    def size_of(self, results: Sequence[object]) -> int:
        return sum([estimated_bytes(each) for each in results if each is not None])

    def is_full(self) -> bool:
        """Nobody waits for a stalled client. It is disconnected if its replies outgrow the budget."""
        memory = self._memory
        excess = memory.replies.used + memory.unread + self._engine.unsent_answer_bytes() - POOL_BYTES
        return excess >= 0 and excess >= sum(memory.stalled.values()) + memory.replies.stalled_bytes()
