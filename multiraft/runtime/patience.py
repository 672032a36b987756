"""Which waiting request goes next. Hosts and clients use the same rule. Pure."""

from __future__ import annotations

from math import inf
from typing import Final

MEMORY_S: Final = 3.0
STANDING_S, GUESS_S = 0.2, 1.0
"""When a queue first gets this old, callers are taken to have this timeout. They would show it too late."""
OUTLASTED: Final = 1.5
"""A request that has waited for this multiple of the usual timeout has a longer one, or none."""


class Patience:
    """Learns callers' timeouts from their cancellations, because asyncio and sockets do not tell them.

    The oldest request goes first. But in a standing queue it has no time left, and neither has the next one
    when its turn comes. So while callers are giving up, the newest goes first. It alternates with those that
    have outlasted the usual timeout, so that neither kind of caller starves the other.
    """

    def __init__(self) -> None:
        self._typical_s = self._longest_s = 0.0
        self._until = self._longest_until = self._stood_at = -inf
        self._was_oldest = False

    def gave_up(self, waited_s: float, now: float) -> None:
        self._typical_s += (waited_s - self._typical_s) * (1 / 16 if now < self._until else 1)
        self._until = now + MEMORY_S
        if waited_s >= self._longest_s or now >= self._longest_until:
            self._longest_s, self._longest_until = waited_s, now + MEMORY_S

    def seconds(self, now: float) -> float:
        """How long callers wait at present. Many have spent some of their time in an earlier queue."""
        return max(self._typical_s, min(self._longest_s, 1.5 * self._typical_s)) if now < self._until else inf

    def is_hopeless(self, waited_s: float, now: float) -> bool:
        """Whether the caller would probably leave before its result is there."""
        return now < self._until and self._typical_s / 3 < waited_s < OUTLASTED * self.seconds(now)

    def takes_oldest(self, oldest_s: float, newest_s: float, now: float) -> bool:
        """Choose between the two ends of a queue, by how long they have waited."""
        if oldest_s > STANDING_S:
            if now >= max(self._until, self._stood_at + MEMORY_S):
                self.gave_up(GUESS_S, now)
            self._stood_at = now
        if now >= self._until:
            return True
        has_outlasted = oldest_s >= OUTLASTED * self.seconds(now)
        self._was_oldest = has_outlasted and (not self._was_oldest or self.is_hopeless(newest_s, now))
        return self._was_oldest
