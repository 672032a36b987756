"""The memory that a host spends on its clients: one budget for all front ends.

A request passes through three stages, each with its own share. A stage waits only for later ones, so the
shares cannot deadlock.

1. *Held*: bytes whose lifetime the client decides, such as an upload or an open transaction's reads. What
   does not fit is refused.
2. *Running*: a complete request, with the copies that decoding and proposing make. It waits for its turn.
3. *Replies* that the client has not read yet. A read whose reply does not fit drops it, waits and reads
   again, so waiting costs no memory. A write cannot, so its reply is held, and groups with large results
   apply more slowly.

In every stage small requests always pass, and large ones leave space for those of ordinary size.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from multiraft.errors import ProposalDropped

SMALL_BYTES: Final = 8 << 10
"""Up to this size nothing waits or is refused; the limit on connections bounds the sum."""
LARGE_BYTES: Final = 4 << 20
HELD_BYTES: Final = 96 << 20
HELD_LARGE_BYTES: Final = 72 << 20
"""Above this, only clients that hold at most `LARGE_BYTES` get more."""
POOL_BYTES: Final = 32 << 20
"""For a pool's reservations of ordinary size. One of them can exceed it."""
POOL_LARGE_BYTES: Final = 48 << 20
"""A large reservation must keep the whole pool below this, unless it is the only large one."""
CONNECTION_BYTES: Final = 4 << 20
DECODED_FACTOR: Final = 8
"""A running request takes about this multiple of its encoded size."""
ADMIT_S: Final = 10.0
STALL_S: Final = 3.0
STALL_BYTES_S: Final = 1 << 20
"""While others wait for its memory, a client has STALL_S to read its replies, plus a second for each of
these that it has read or that an ordinary reply has. Then it is disconnected."""

BUSY: Final = "the host is busy with large requests and replies; try again"


class MemoryBudget:
    def __init__(self) -> None:
        self.held = 0
        self.unread = 0
        """The part of `held` that is replies: small ones, and those of writes that found no space."""
        self.stalled: dict[object, int] = {}
        """The part of `unread` of each connection whose client has read nothing for `STALL_S`."""
        self.running = Pool()
        self.replies = Pool()

    def try_hold(self, size: int, own: int = 0) -> bool:
        """Hold `size` more bytes for a client or request that holds `own`. False: it must be refused."""
        others, own = self.held - own, own + size
        limit = HELD_LARGE_BYTES if own > LARGE_BYTES else HELD_BYTES
        # One request alone always fits: max_proposal_bytes can be above the limit.
        if own > SMALL_BYTES and others + own > limit and others > LARGE_BYTES:
            return False
        self.held += size
        return True

    def drop(self, size: int) -> None:
        self.held -= size

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Account for a request's memory. Raises: ProposalDropped."""
        if not self.try_hold(size):
            raise ProposalDropped(BUSY)
        try:
            yield
        finally:
            self.drop(size)

    async def admit(self, reservation: Reservation, size: int) -> None:
        """Wait until a request that takes `size` bytes may run. Always call `running.release` afterwards.

        Raises:
            ProposalDropped: Its turn did not come within `ADMIT_S`.
        """
        with trio.move_on_after(ADMIT_S):
            await self.running.reserve(reservation, size)
            return
        raise ProposalDropped(BUSY)


class Reservation:
    """The space for one request or reply.

    Args:
        connection: Reservations with the same one share `CONNECTION_BYTES`. None: there is no such limit.
        disconnect: Called if the client stalls. It must lead to the release.

    Attributes:
        sent: Bytes that have left since the reservation was made. They extend the time of a large reply.
    """

    __slots__ = ("connection", "disconnect", "sent", "size")

    def __init__(self, connection: object = None, disconnect: Callable[[], None] = lambda: None) -> None:
        self.connection = object() if connection is None else connection
        self.disconnect = disconnect
        self.size = self.sent = 0


Lines = dict[object, OrderedDict[Reservation, None]]
"""Those that wait, by connection. The first connection has the next turn."""


class Pool:
    """Memory that connections get in turns, separately for large and for ordinary sizes.

    Attributes:
        ordinary: A front end without tasks may add to it directly, and calls `wake` after subtracting.
    """

    def __init__(self) -> None:
        self.ordinary = self.large = 0
        self.waiting: dict[Reservation, tuple[int, trio.CancelScope]] = {}
        """The size that each wants, and what ends its wait."""
        self._ordinary_lines: Lines = {}
        self._large_lines: Lines = {}
        self._watch = trio.Lock()
        """Only its holder has a timer. Clients that read nothing can have 100,000 requests wait."""
        self._look_at = 0.0
        """The next holder keeps this time: waiters may come and go faster than the timer."""
        self._by_connection: Counter[object] = Counter()
        self._held: dict[Reservation, float] = {}

    @property
    def used(self) -> int:
        return self.ordinary + self.large

    def stalled_bytes(self) -> int:
        """The part of `used` that clients are late in reading."""
        late = trio.current_time() - STALL_S
        return sum(
            each.size for each, since in self._held.items() if since + each.sent / STALL_BYTES_S < late
        )

    def try_reserve(self, reservation: Reservation, size: int) -> bool:
        """Set a reservation to `size` bytes. Return False, with nothing reserved, if there is no space."""
        if size <= max(SMALL_BYTES, reservation.size):
            return True
        is_new = reservation.size <= LARGE_BYTES
        self._remove(reservation)
        if size > LARGE_BYTES and is_new and self._large_waits():
            return False
        return self._grant(reservation, size)

    async def reserve(self, reservation: Reservation, size: int) -> None:
        """Wait until `size` bytes are reserved or the reservation is released."""
        if self.try_reserve(reservation, size):
            return
        assert reservation not in self.waiting
        if not self.waiting:
            self._look_at = trio.current_time() + 1
        with trio.CancelScope() as scope:
            self.waiting[reservation] = (size, scope)
            self._lines_for(size).setdefault(reservation.connection, OrderedDict())[reservation] = None
            try:
                async with self._watch:
                    while True:
                        await trio.sleep_until(self._look_at)
                        self._look_at = trio.current_time() + 1
                        self.wake()
                        self.disconnect_stalled()
            finally:
                if self.waiting.get(reservation) == (size, scope):  # else it may wait anew by now
                    self._end_wait(reservation)

    def release(self, reservation: Reservation) -> None:
        """Free a reservation and pass its space on to waiting requests."""
        if reservation in self.waiting:
            self._end_wait(reservation)
        if reservation.size:
            self._remove(reservation)
            self.wake()

    def wake(self) -> None:
        for lines in (self._large_lines, self._ordinary_lines):
            while (waiter := self._next_in(lines)) and self._grant(waiter, self.waiting[waiter][0]):
                self._end_wait(waiter)
                if line := lines.pop(waiter.connection, None):
                    lines[waiter.connection] = line  # behind the other connections

    def disconnect_stalled(self) -> None:
        """Call it now and then while a request waits."""
        now, large_waits = trio.current_time(), self._large_waits()
        for each, since in [*self._held.items()]:
            if large_waits if each.size > LARGE_BYTES else self.ordinary >= POOL_BYTES:
                credit = each.sent + min(self._by_connection[each.connection], LARGE_BYTES)
                if now - since > STALL_S + credit / STALL_BYTES_S:
                    each.disconnect()

    def _lines_for(self, size: int) -> Lines:
        return self._large_lines if size > LARGE_BYTES else self._ordinary_lines

    def _next_in(self, lines: Lines) -> Reservation | None:
        """It passes over connections that wait for their own client. The pool has room for few of those."""
        for connection, line in lines.items():
            if self._by_connection[connection] < CONNECTION_BYTES:
                return next(iter(line))
        return None

    def _large_waits(self) -> bool:
        """Whether later large reservations have to queue."""
        return self._next_in(self._large_lines) is not None

    def _end_wait(self, waiter: Reservation) -> None:
        size, scope = self.waiting.pop(waiter)
        lines = self._lines_for(size)
        del lines[waiter.connection][waiter]
        if not lines[waiter.connection]:
            del lines[waiter.connection]
        scope.cancel()

    def _grant(self, reservation: Reservation, size: int) -> bool:
        if self._by_connection[reservation.connection] >= CONNECTION_BYTES:
            return False
        if size > LARGE_BYTES:
            if self.large and self.used + size > POOL_LARGE_BYTES:
                return False
            self.large += size
        elif self.ordinary < POOL_BYTES:
            self.ordinary += size
        else:
            return False
        reservation.size, reservation.sent = size, 0
        self._by_connection[reservation.connection] += size
        self._held[reservation] = trio.current_time()
        return True

    def _remove(self, reservation: Reservation) -> None:
        if self._held.pop(reservation, None) is None:
            return
        if reservation.size > LARGE_BYTES:
            self.large -= reservation.size
        else:
            self.ordinary -= reservation.size
        self._by_connection[reservation.connection] -= reservation.size
        if not self._by_connection[reservation.connection]:
            del self._by_connection[reservation.connection]
        reservation.size = 0
