"""Runs `multiraft` in slow motion, so that many hosts on few cores behave as if each had its own.

    python slow_motion.py CLOCK_FILE serve ...

From a moment that is written into the clock file, the process's clocks run `FACTOR` times slower, and its
event loop sleeps until each turn has lasted `FACTOR` times its CPU time. Disks and sockets are not slowed.
Only the standard library is replaced, so this runs any release.
"""

from __future__ import annotations

import mmap
import runpy
import select
import struct
import sys
import time
from typing import Any

FACTOR = 20
STEP_S = 0.5
"""The longest wait for events. The clock may have slowed down meanwhile."""
NAP_S = 0.0006
"""A shorter sleep costs more than it is worth, and is made up for later."""
CREDIT_S = 0.004
"""Of an overlong sleep, so much is given back."""

real_time, real_clock, RealEpoll = time.monotonic, time.clock_gettime, select.epoll


class Clock:
    """The file has the wall clock's offset, how slow the clocks are at first, and when slow motion starts."""

    def __init__(self, path: str) -> None:
        with open(path, "r+b") as file:
            self._fields = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")

    @classmethod
    def create(cls, path: str, first_factor: float) -> Clock:
        with open(path, "wb") as file:
            file.write(struct.pack("3d", time.time() - real_time() / first_factor, first_factor, 1e18))
        return cls(path)

    def slow_down(self) -> None:
        self._fields[2] = real_time() + 0.1
        time.sleep(0.1 + STEP_S)

    @property
    def is_slow(self) -> bool:
        return real_time() > self._fields[2]

    @property
    def factor(self) -> float:
        return FACTOR if self.is_slow else self._fields[1]

    def monotonic(self) -> float:
        now, since = real_time(), self._fields[2]
        return min(now, since) / self._fields[1] + max(0.0, now - since) / FACTOR

    def wall(self) -> float:
        return self._fields[0] + self.monotonic()

    def wall_ns(self) -> int:
        return int(1e9 * self.wall())

    def of(self, which: int) -> float:
        return self.monotonic() if which in (time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME) else real_clock(which)


class SlowEpoll:
    clock: Clock
    _cpu_s = _due = 0.0
    """The process's CPU time after its last sleep, and when that work would have ended in slow motion."""

    def __init__(self) -> None:
        self._real = RealEpoll()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def poll(self, timeout: float = -1, most: int = -1) -> list[tuple[int, int]]:
        began, state = real_time(), SlowEpoll
        worked_s = (time.process_time() - state._cpu_s) * FACTOR * self.clock.is_slow
        state._due = max(state._due + worked_s, began - CREDIT_S)
        if state._due > began + NAP_S:
            time.sleep(state._due - began)
        state._cpu_s = time.process_time()
        wait_s = STEP_S if timeout < 0 else min(STEP_S, began + timeout * self.clock.factor - real_time())
        events = self._real.poll(0, most)
        if not events and wait_s > 0:
            events = self._real.poll(wait_s, most)
            state._due = max(state._due, real_time())  # idle time buys no later work
        return events


if __name__ == "__main__":
    clock = SlowEpoll.clock = Clock(sys.argv.pop(1))
    vars(select).update(epoll=SlowEpoll)
    vars(time).update(monotonic=clock.monotonic, perf_counter=clock.monotonic, clock_gettime=clock.of)
    vars(time).update(time=clock.wall, time_ns=clock.wall_ns)
    runpy.run_module("multiraft", run_name="__main__")
