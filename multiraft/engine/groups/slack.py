"""Notices when admission itself costs throughput, and then allows more requests in progress. Pure.

Some latency does not shrink with the load: a machine that syncs in each `apply`, or a program's own tasks.
Fewer requests then only make smaller batches.
"""

from __future__ import annotations

from typing import Final

REVIEW_S: Final = 1.5
FACTOR_MAX: Final = 16.0
GAIN: Final = 1.4
"""A higher factor has to raise the rate by so much."""
QUICK_S: Final = 0.2
"""Requests that take less need no slack."""
HOLD_S: Final = 15.0
"""Between two trials of a higher factor, if the first did not pay."""


class Slack:
    """`factor` multiplies the time for which requests may be in progress."""

    def __init__(self) -> None:
        self.factor, self._is_trial = 1.0, False
        self._passed_s = self._limited_s = self._ended = self._peak = self._tried_at_rate = self._hold_s = 0.0

    def observe(
        self, passed_s: float, ended: int, latency_s: float, *, is_limited: bool, callers_give_up: bool
    ) -> None:
        self._passed_s += passed_s
        self._limited_s += passed_s * is_limited
        self._ended += ended
        if callers_give_up and self._is_trial:  # it was raised for callers that seemed to have time
            self.factor, self._is_trial = 1.0, False
        self._hold_s = HOLD_S if callers_give_up else self._hold_s - passed_s
        if ended and self._passed_s >= max(REVIEW_S, 2 * latency_s):
            self._review(latency_s, callers_give_up)
            self._passed_s = self._limited_s = self._ended = 0.0

    def _review(self, latency_s: float, callers_give_up: bool) -> None:
        rate, was_limited = self._ended / self._passed_s, self._limited_s > 0.7 * self._passed_s
        before, self._tried_at_rate = self._tried_at_rate, 0.0
        self._peak = max(rate, 0.9 * self._peak)
        if not was_limited:
            change = 0.5 if latency_s < QUICK_S else 0.95
        elif rate < self._peak / 3:
            change, self._is_trial = 2.0, not callers_give_up
        elif callers_give_up:
            change = 0.9
        elif self._hold_s > 0:
            change = 1.0
        elif rate < GAIN * before:  # the first doubling stays: a small gain is hard to measure
            change, self._hold_s = 0.5 if self.factor >= 4 else 1.0, HOLD_S
        else:
            change, self._tried_at_rate, self._is_trial = 2.0, rate, self._is_trial or self.factor == 1
        self.factor = min(FACTOR_MAX, max(1.0, change * self.factor))
