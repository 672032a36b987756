"""Measures for how much of the time the process is kept from running. Pure: it is told the times.

A container's CPU limit stops a process for a part of every 100 ms. Heartbeats have the same period, so
their timers may always be on time. This one is much shorter, and runs only while the host has work.
"""

from __future__ import annotations

from math import inf
from typing import Final

SLEEP_S: Final = 0.01
PAUSE_S_MIN: Final = 0.015
"""Less is another process' turn on the core."""
SEARCH_S, REST_S = 0.2, 0.8
"""After so long without a pause, the timer rests for so long: each wake-up costs CPU time."""
WORKING_CPU: Final = 0.05
"""A host that uses less of a core only rests. So low a limit would stop it during most rests too."""


class Pauses:
    """The state of that timer.

    Attributes:
        total_s: The pauses so far.
        limit: The cores that the process' control group allows, if it has a limit.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self.limit = inf
        self._searched_s = SEARCH_S
        """Since the last pause or rest."""

    def woken(self, sleep_s: float, took_s: float, cpu_s: float) -> float:
        """A sleep of `sleep_s` is over, in which the process used `cpu_s`. Returns the next one's length."""
        # A host that computes is late too, but it is not paused.
        if (pause_s := took_s - sleep_s - cpu_s) >= PAUSE_S_MIN:
            self.total_s += pause_s
            self._searched_s = 0.0
        elif sleep_s == SLEEP_S:
            self._searched_s += took_s
        elif cpu_s >= WORKING_CPU * took_s:
            self._searched_s = 0.0
        return SLEEP_S if self._searched_s < SEARCH_S else REST_S
