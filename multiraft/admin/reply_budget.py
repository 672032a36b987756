"""Bounds the bytes of HTTP replies that clients have not read yet, per connection and in total.

A read whose reply does not fit drops it, waits for space and reads again, so waiting costs no memory.
Each limit can be exceeded by one reply, which lets a value of any size through.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

import trio

TOTAL_BYTES: Final = 32 << 20
"""The HTTP server holds up to three copies of a reply, so memory use is a multiple of this."""
CONNECTION_BYTES: Final = 4 << 20
SMALL_BYTES: Final = 8 << 10
"""Replies up to this size never wait; the limit on connections bounds them."""
STALL_S: Final = 3.0
STALL_BYTES_S: Final = 1 << 20
"""While the budget is exhausted and requests wait, a client has STALL_S to read its replies, plus a second
for each of these. Then it is disconnected."""


class ReplyBudget:
    """The reply memory of one HTTP address."""

    def __init__(self) -> None:
        self.used = 0
        self._by_connection: Counter[object] = Counter()
        self._held: dict[Reservation, float] = {}
        self._waiting: dict[Reservation, tuple[int, trio.Event]] = {}

    def try_reserve(self, reservation: Reservation, size: int) -> bool:
        """Set a reservation to `size` bytes. Return False, with nothing reserved, if there is no space."""
        if size <= max(SMALL_BYTES, reservation.size):
            return True
        self._remove(reservation)
        if self.used >= TOTAL_BYTES or self._by_connection[reservation.connection] >= CONNECTION_BYTES:
            return False
        reservation.size = size
        self.used += size
        self._by_connection[reservation.connection] += size
        self._held[reservation] = trio.current_time()
        return True

    async def reserve(self, reservation: Reservation, size: int) -> None:
        """Wait, in order of arrival, until `size` bytes are reserved or the reservation is released."""
        if self.try_reserve(reservation, size):
            return
        granted = trio.Event()
        self._waiting[reservation] = (size, granted)
        try:
            while not granted.is_set():
                with trio.move_on_after(1):
                    await granted.wait()
                if not granted.is_set() and next(iter(self._waiting)) is reservation:
                    self._disconnect_stalled()
        finally:
            self._waiting.pop(reservation, None)

    def release(self, reservation: Reservation) -> None:
        """Free a reservation and pass its space on to waiting requests."""
        if reservation in self._waiting:
            self._waiting.pop(reservation)[1].set()
        if not reservation.size:
            return
        self._remove(reservation)
        for waiter, (size, granted) in [*self._waiting.items()]:
            if self.used >= TOTAL_BYTES:
                break
            if self.try_reserve(waiter, size):
                del self._waiting[waiter]
                granted.set()

    def _remove(self, reservation: Reservation) -> None:
        if self._held.pop(reservation, None) is not None:
            self.used -= reservation.size
            self._by_connection[reservation.connection] -= reservation.size
            if not self._by_connection[reservation.connection]:
                del self._by_connection[reservation.connection]
            reservation.size = 0

    def _disconnect_stalled(self) -> None:
        if self.used < TOTAL_BYTES:
            return
        now = trio.current_time()
        for reservation, since in [*self._held.items()]:
            if now - since > STALL_S + self._by_connection[reservation.connection] / STALL_BYTES_S:
                reservation.disconnect()


class Reservation:
    """The space for one reply on `connection`. `disconnect` must lead to its release."""

    __slots__ = ("connection", "disconnect", "size")

    def __init__(self, connection: object, disconnect: Callable[[], None]) -> None:
        self.connection = connection
        self.disconnect = disconnect
        self.size = 0
