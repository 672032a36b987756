"""Group commit across ranges: a few new writes wait while more are in flight.

Without it, clients that each wait for their own result drift apart, and every few writes pay for their own
passes, frames and syncs. Holding changes no order: the batches only stay open for longer.
"""

from __future__ import annotations

from typing import Final

import trio

from multiraft.cluster.routing.batching import Batch, Batcher
from multiraft.types import GroupId

IN_FLIGHT_MIN: Final = 4
"""With fewer writes in flight, nothing waits."""
WAVE_MAX: Final = 64
"""This many waiting writes are always sent."""
HOLD_S: Final = 0.02
SLOW_RANGES_MAX: Final = 1 << 16


class Waves:
    """Decides when a host's unsent batches leave.

    A range that outlasts a hold is *slow*: stalled, or far away. Nothing waits for its writes until one of
    them has been quick again.
    """

    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._awaited: dict[Batch, None] = {}
        self._in_flight = 0
        """Requests in `_awaited`."""
        self._slow: set[GroupId] = set()
        self._probes: dict[Batch, float] = {}
        """Batches in flight to slow ranges, with the times when they were sent."""
        self._held: list[Batch] | None = None
        self._deadline = 0.0
        self._idle = trio.lowlevel.ParkingLot()

    def sent(self, batch: Batch) -> None:
        if batch.range.group in self._slow:
            self._probes[batch] = trio.current_time()
        else:
            self._awaited[batch] = None
            self._in_flight += len(batch.requests)

    def ended(self, batch: Batch) -> None:
        if batch in self._awaited:
            del self._awaited[batch]
            self._in_flight -= len(batch.requests)
        elif batch in self._probes and trio.current_time() - self._probes.pop(batch) < HOLD_S:
            self._slow.discard(batch.range.group)

    def holds(self) -> bool:
        """Whether the unsent batches should wait. Ask again when a request is added or a batch has ended."""
        if self._in_flight < IN_FLIGHT_MIN:
            return False
        unsent, missing = self._batcher.unsent, min(self._in_flight, WAVE_MAX)
        for batch in unsent:
            missing -= len(batch.requests)
            if missing <= 0 or not batch.write or batch.room < 0:  # a read, a transaction or a large write
                return False
        if self._held is not unsent:
            self._held, self._deadline = unsent, trio.current_time() + HOLD_S
            if self._idle:
                self._idle.unpark()
        return True

    async def overdue(self) -> None:
        """Return when batches have waited for `HOLD_S`. They are then held no longer."""
        while True:
            if self._held is not self._batcher.unsent:
                self._held = None
                await self._idle.park()
            elif trio.current_time() >= self._deadline:
                break
            await trio.sleep_until(self._deadline)
        if len(self._slow) > SLOW_RANGES_MAX:
            self._slow.clear()
        self._slow.update([batch.range.group for batch in self._awaited])
        self._awaited, self._in_flight, self._held = {}, 0, None
