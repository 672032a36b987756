"""The clock of a real host: trio's, and on top of it the time that the machine was suspended.

A leader that answers reads under a lease counts on its clock going on while those of its voters
do (thesis §6.4.1). trio's clock is CLOCK_MONOTONIC, which stands still while a machine is
suspended; CLOCK_BOOTTIME does not. A machine that wakes up finds the ticks owed that it slept
through, and reads nothing before they are counted. A virtual machine that is paused together
with its clocks cannot notice: leases are not for those.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from time import CLOCK_MONOTONIC, clock_gettime
from typing import Final

import trio

from multiraft.runtime.poller import PollingClock

BOOTTIME: Final[int] = getattr(time, "CLOCK_BOOTTIME", CLOCK_MONOTONIC)
"""macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC includes sleep."""


def suspended_s() -> float:
    """Seconds for which this machine was suspended since it was started; 0 where nobody knows.

    Never too much: if this thread is held up between the two readings, only the second one is later.
    """
    return clock_gettime(BOOTTIME) - clock_gettime(CLOCK_MONOTONIC)


class HostClock:
    """`Clock` of `open_host`. Underneath is trio's own clock, so that tests may bring theirs.

    Attributes:
        now: Seconds; never falls.
    """

    def __init__(self) -> None:
        self._clock = trio.lowlevel.current_clock()
        self._before = self._most = suspended_s()
        self.now: Callable[[], float] = self._sum
        is_real = isinstance(self._clock, PollingClock) or type(self._clock).__name__ == "SystemClock"
        if is_real:
            # The system can be asked directly. A pass asks for the time six times, and `_sum` makes six calls
            # of it each time.
            self.now = partial(clock_gettime, BOOTTIME)

    def _sum(self) -> float:
        suspended = suspended_s()
        if suspended > self._most:
            self._most = suspended
        return self._clock.current_time() + self._most - self._before

    async def sleep_until(self, moment: float) -> None:
        """Return once `now` has reached `moment`. After a suspension it returns late, by at most what was
        left to wait."""
        await trio.sleep(max(0.0, moment - self.now()))
