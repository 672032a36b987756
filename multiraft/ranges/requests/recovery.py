"""Finishes transactions for coordinators that are dead, slow or in an older transaction's way.

Settle at the anchor decides the outcome for good, so recovery is safe at any time and from any host. The
timeouts here only decide how long others wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from multiraft.engine.groups.later import Later
from multiraft.errors import MultiraftError
from multiraft.ranges.model.commands import (
    Close,
)
from multiraft.ranges.model.locks import Lock
from multiraft.ranges.model.outcomes import APPLIED
from multiraft.ranges.model.spans import Span
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.requests.tasks import Tasks

IS_RUNNING: Final = "ranges-running"


class Recovery:
    """One host's part.

    Attributes:
        running: The attempts that this host coordinates.
        count: How often this host has resolved another coordinator's locks.
    """

    def __init__(self, proposer: Proposer, tasks: Tasks) -> None:
        self._proposer = proposer
        self._host = proposer.router.host
        self._tasks = tasks
        self._started: set[tuple[Lock, bool]] = set()
        self.running: set[bytes] = set()
        self.count = 0
        self._host.answer(IS_RUNNING, lambda id_: Later.of(id_ if id_ in self.running else b""))

    def start(self, lock: Lock, *, ask_first: bool) -> None:
        """Recover a lock in the background. `ask_first`: not if its coordinator is still at work."""
        if (lock, ask_first) not in self._started:
            self._started.add((lock, ask_first))
            self._tasks.try_soon(self._recover_lock, lock, ask_first)

    async def _recover_lock(self, lock: Lock, ask_first: bool) -> None:
        try:
            if not (ask_first and await self._is_running(lock)):
                await self.recover(lock.anchor, lock.id, [lock.footprint.hull()])
                self.count += 1
        finally:
            self._started.discard((lock, ask_first))

    async def _is_running(self, lock: Lock) -> bool:
        config = self._host.config
        with trio.move_on_after(config.election_ticks * config.tick_interval_s), suppress(MultiraftError):
            return bool(await self._host.call(lock.coordinator, IS_RUNNING, lock.id))
        return False

    async def recover(self, anchor: bytes, id_: bytes, spans: Sequence[Span]) -> None:
        # Settle comes first: until its tombstone is in the log, the Commit can still arrive.
        verdict, _ = await self._proposer.settle(anchor, id_)
        await self._proposer.resolve(id_, verdict == APPLIED, spans)

    async def finish_record(self, anchor: bytes, id_: bytes, spans: Sequence[Span]) -> None:
        """Resolve a commit record's locks. The receipt stays, because its coordinator may still ask."""
        await self._proposer.resolve(id_, True, spans)
        await self._proposer.repeatable(Close(anchor, id_))
