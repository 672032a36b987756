"""Random moments for a benchmark's load, kept to some microseconds.

Event loops round their timeouts up to milliseconds. Operations that are due at random moments would start
together, and late. A timer of the kernel makes a file descriptor readable on time, as a client's request
would.
"""

from __future__ import annotations

import ctypes
import os
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from multiraft.runtime import system

CLOCK_MONOTONIC: Final = 1
NONBLOCK_CLOEXEC: Final = os.O_NONBLOCK | os.O_CLOEXEC
ABSOLUTE: Final = 1


class Arrivals:
    """A Poisson process: moments that know nothing of each other, `rate` of them a second in the mean.

    Uses timerfd_create(2) on Linux, and the event loop's coarser timers elsewhere. Close it.
    """

    def __init__(
        self,
        rate: float,
        sleep: Callable[[float], Awaitable[None]] = trio.sleep,
        wait_readable: Callable[[int], Awaitable[None]] = trio.lowlevel.wait_readable,
    ) -> None:
        self._rate, self._sleep, self._wait_readable = rate, sleep, wait_readable
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._timer = self._libc.timerfd_create(CLOCK_MONOTONIC, NONBLOCK_CLOEXEC) if system.LINUX else -1
        if system.LINUX and self._timer < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create")
        self.due = time.perf_counter()
        """The moment that `wait_next` waited for last."""

    async def wait_next(self) -> float:
        """Return at the next moment, which is told; at once where it has passed already."""
        self.due += random.expovariate(self._rate)
        if not system.LINUX:
            await self._sleep(max(0.0, self.due - time.perf_counter()))
        elif self.due > time.perf_counter():
            seconds = int(self.due)
            # struct itimerspec: the interval, none, and the first time.
            spec = (ctypes.c_long * 4)(0, 0, seconds, int((self.due - seconds) * 1e9))
            if self._libc.timerfd_settime(self._timer, ABSOLUTE, ctypes.byref(spec), None):
                raise OSError(ctypes.get_errno(), "timerfd_settime")
            await self._wait_readable(self._timer)
            os.read(self._timer, 8)
        return self.due

    def close(self) -> None:
        if system.LINUX:
            os.close(self._timer)
