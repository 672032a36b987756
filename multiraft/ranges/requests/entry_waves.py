"""Group commit for the entries of transactions, on a host that is short of CPU.

Each step of a transaction has its own entry. Proposed as they come, most get their own run through the log
and the network. So they wait until most earlier ones have ended, but only while the event loop is busy: an
idle host, which may be waiting for a distant or stalled range, would gain nothing. The order is kept.
"""

from __future__ import annotations

from typing import Final

import trio

from multiraft.groups.group import Group
from multiraft.groups.later import Later
from multiraft.host.unexpected import failure

IN_FLIGHT_MIN: Final = 16
"""With fewer entries in flight, nothing waits."""
WAVE_FACTOR: Final = 4
"""Entries leave when they are this multiple of those in flight."""
WAVE_BYTES: Final = 1 << 18
HOLD_S: Final = 0.2
LOOK_S: Final = 0.01
BUSY_LATE_S: Final = 0.002
"""The loop is busy if timers are this late on average."""


class EntryWaves:
    def __init__(self) -> None:
        self._in_flight: set[Later] = set()
        self._held: list[tuple[Group, bytes, Later]] = []
        self._held_bytes = 0
        self._late_s = self._held_s = 0.0
        self._idle = trio.lowlevel.ParkingLot()

    def propose(self, group: Group, data: bytes, later: Later) -> None:
        """Call `ended` afterwards, whatever happens."""
        self._held.append((group, data, later))
        self._held_bytes += len(data)
        self._send_if_due()
        if len(self._in_flight) >= IN_FLIGHT_MIN and self._idle:
            self._idle.unpark()

    def ended(self, later: Later) -> None:
        self._in_flight.discard(later)
        if self._held:
            self._send_if_due()

    def _send_if_due(self) -> None:
        if (
            self._late_s >= BUSY_LATE_S
            and len(self._in_flight) >= IN_FLIGHT_MIN
            and len(self._held) < WAVE_FACTOR * len(self._in_flight)
            and self._held_bytes < WAVE_BYTES
        ):
            return
        held, self._held, self._held_bytes, self._held_s = self._held, [], 0, 0.0
        failed = []
        for group, data, later in held:
            if later.listening:
                try:
                    group.start_proposal(data, later)
                except Exception as error:
                    failed.append((later, failure(error, may_be_applied=True)))
                else:
                    self._in_flight.add(later)
        while failed:  # last, because a waiter may propose again at once
            Later.fail(*failed.pop())

    async def run(self) -> None:
        try:
            while True:
                if len(self._in_flight) < IN_FLIGHT_MIN:
                    await self._idle.park()
                await trio.sleep_until(due := trio.current_time() + LOOK_S)
                late_s = trio.current_time() - due
                self._late_s += (min(late_s, LOOK_S) - self._late_s) / 4
                if self._held:
                    self._held_s += LOOK_S + late_s
                    if self._held_s >= HOLD_S:
                        self._in_flight.clear()  # nothing waits for these again
                    self._send_if_due()
        finally:
            self._late_s = 0.0
            self._send_if_due()
