"""Exponential backoff. It has no clock and does not sleep: callers pass the time, in seconds or ticks."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf


def pause_after(failures: int, first: float, longest: float) -> float:
    """The pause after so many failures in a row, from one. For callers that count them anyway."""
    return min(first * (1 << min(failures - 1, 62)), longest)


@dataclass(slots=True)
class Backoff:
    """The pauses between attempts: `first`, then twice as long after each failure, up to `longest`."""

    first: float
    longest: float
    reset_after: float = inf
    """A failure this long after the last pause has ended counts as the first."""
    failures: int = field(default=0, init=False)
    until: float = field(default=-inf, init=False)
    """When the last pause ends."""

    @property
    def upcoming(self) -> float:
        """The pause after one more failure in a row. It serves as a timeout that grows when it expires."""
        return pause_after(self.failures + 1, self.first, self.longest)

    def failed(self, now: float = 0.0) -> float:
        """Count a failure and return the pause. Only `until` and `reset_after` need `now`."""
        if now - self.until >= self.reset_after:
            self.failures = 0
        pause = self.upcoming
        self.failures, self.until = self.failures + 1, now + pause
        return pause

    def reset(self) -> None:
        self.failures, self.until = 0, -inf
