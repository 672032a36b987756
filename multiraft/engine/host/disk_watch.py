"""Keeps a host useful on a full disk: writes stop in time, and whatever makes room goes on.

The disk is looked at with every tick (runner.py), never for a write. What to do follows from the free room
and from whether the reserve is there. So nothing has to be remembered, and nobody has to restart:

    reserve there, room runs low      refuse writes, then give the reserve away (storage/reserve.py); have
                                      other hosts lead, which take writes
    reserve gone, next to no room     leave out entries that leaders send, as if they had been lost on the
                                      way: nothing is acknowledged, and they come again
    reserve gone, room enough         make the reserve, then take writes

A state machine that waits for room holds up the host's thread, which then looks no more. So another thread
gives the reserve away in its place (`guard`).
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Final, Protocol

import trio

from multiraft.engine.host.handover import give_way
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import StorageFailed
from multiraft.logs import get_logger
from multiraft.runtime.threads import run_in_thread

RETRY_S: Final = 5.0
"""Pause between two attempts to make the reserve. With a quota there seems to be room, and is none."""
STUCK_S: Final = 1.0
"""The host's thread looks ten times as often, unless something holds it up."""
MIB: Final = 1 << 20
AMPLE_BYTES: Final = 4 << 30
"""With more free space, no burst between two checks can fill the disk."""

log = get_logger("multiraft")


class Reserve(Protocol):
    """Room that the host keeps for itself; see storage/reserve.py."""

    @property
    def size(self) -> int: ...

    @property
    def low(self) -> int: ...

    @property
    def last(self) -> int: ...

    @property
    def enough(self) -> int: ...

    @property
    def held(self) -> bool: ...

    def free(self) -> int: ...

    def release(self) -> None: ...

    def make(self) -> bool: ...


class Store(Protocol):
    """The host's log, as far as is asked here."""

    @property
    def reserve(self) -> Reserve: ...

    def tight(self, tight: bool) -> None: ...


class DiskWatch:
    """Compares free room with what the host needs, when asked to."""

    def __init__(self, host: Scheduler, store: Store, folder: str, nursery: trio.Nursery) -> None:
        self._host = host
        self._store = store
        self._reserve = store.reserve
        self._folder = folder
        self._nursery = nursery
        self._busy = False
        self._retry_at = 0.0
        self._looks = 0
        self._gives_way = False

    def look(self) -> None:
        """Look at the free room, and act on it. One system call; a thread does whatever takes longer."""
        host, reserve = self._host, self._reserve
        self._looks += 1
        if host.failure is not None:
            return
        try:
            free = reserve.free()
        except StorageFailed as error:
            host.fail(error)
            return
        host.disk_free_bytes = free
        # On a small disk, `last` is less than one more entry can take in a new segment and in the store.
        usable = free if reserve.held else free - getattr(host.stalls.store, "headroom_bytes", 0)
        host.disk_spent = not reserve.held and usable < reserve.last
        self._grant(usable)
        if host.disk_full is not None and not self._gives_way:
            self._gives_way = True
            self._nursery.start_soon(self._give_way)
        if self._busy:
            return
        if reserve.held:
            if free < reserve.low:
                self._refuse(free)
                self._change(give=True)
        elif free < reserve.enough:
            # The start, the log's writer or this object gave the reserve away, or there never was room for
            # it.
            self._refuse(free)
        elif host.clock.now() >= self._retry_at:
            self._change(give=False)

    def _grant(self, free: int) -> None:
        """Limit the bytes that are accepted until the next check."""
        host, reserve = self._host, self._reserve
        if free >= AMPLE_BYTES or not reserve.low:
            host.proposal_credit = host.append_credit = None
        else:
            store = host.stalls.store
            free -= getattr(store, "reserved_bytes", 0)
            if store is not None and store.pending_write() is not None:  # applied, but not on disk yet
                free -= int(store.metrics().get("memtable_bytes", 0))
            # Each byte goes to the state and to the log, where large entries can leave segments half empty.
            fits = (free - reserve.last) // 4
            host.proposal_credit = fits - max(host.budget.used, host.log_backlog_bytes)
            host.append_credit = fits - host.log_backlog_bytes

    async def _give_way(self) -> None:
        await give_way(self._host, lambda: self._host.disk_full)
        self._gives_way = False

    def guard(self) -> Callable[[], None]:
        """Start the thread that looks when the host's own does not. Returns what ends it."""
        end = threading.Event()
        thread = threading.Thread(target=self._stand_by, args=(end,), name="multiraft-disk", daemon=True)
        thread.start()

        def stop() -> None:
            end.set()
            thread.join(STUCK_S)

        return stop

    def _stand_by(self, end: threading.Event) -> None:
        looks = -1
        while not end.wait(STUCK_S):
            before, looks = looks, self._looks
            if looks != before or not self._reserve.held:
                continue
            with contextlib.suppress(StorageFailed):  # the host's thread finds out, too
                free = self._reserve.free()
                if free < self._reserve.low:
                    self._refuse(free)  # first, as ever: what is queued must not have the reserve
                    self._reserve.release()

    def _refuse(self, free: int) -> None:
        host, reserve = self._host, self._reserve
        wanted = reserve.enough + (reserve.size if reserve.held else 0)
        if host.disk_full is None:
            host.disk_full = (
                f"the disk of {self._folder} is full: delete keys, groups or other files there, or enlarge "
                f"it; writes resume automatically with {_mib(wanted)} MiB free"
            )
            self._store.tight(True)
            log.error("writes are refused", reason=host.disk_full, free_mib=_mib(free))

    def _change(self, *, give: bool) -> None:
        self._busy = True
        self._nursery.start_soon(self._in_thread, give)

    async def _in_thread(self, give: bool) -> None:
        host, reserve = self._host, self._reserve
        try:
            if give:
                await run_in_thread(reserve.release)
            elif not await run_in_thread(reserve.make):
                self._retry_at = host.clock.now() + RETRY_S
                self._refuse(reserve.free())
            elif host.disk_full is not None:
                host.disk_full = None
                self._store.tight(False)
                log.warning("disk space is available again; accepting writes", free_mib=_mib(reserve.free()))
        except StorageFailed as error:
            host.fail(error)
        finally:
            self._busy = False


def _mib(size: int) -> int:
    return -(-size // MIB)
