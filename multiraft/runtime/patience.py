"""Which waiting request goes next. Hosts and clients use the same rule. Pure."""

from __future__ import annotations

from math import exp, inf
from typing import Final

MEMORY_S: Final = 3.0
RATE_S: Final = 0.7
"""Rates are averages over about this time."""
LEFT_PART: Final = 0.05
"""Fewer callers than this part may give up without any effect on the others."""
OUTLASTED: Final = 1.5
"""A request that has waited for this multiple of the usual timeout has a longer one, or none."""
TIMELY_PART: Final = 0.85
"""A request has time if it can expect to end within this part of the usual timeout."""
WASTE_FACTOR: Final = 16
"""Each request that is served in vain takes this many from the rate at which a queue is expected to move."""
OLDEST, NEWEST = inf, -inf
"""Two results of `Patience.choose`."""


class RecentCount:
    """Turns events into a rate, in which older ones count for less."""

    def __init__(self) -> None:
        self._rate, self._at = 0.0, -inf

    def add(self, now: float, count: int) -> None:
        self._rate, self._at = self.per_s(now) + count / RATE_S, now

    def per_s(self, now: float) -> float:
        return self._rate * exp((self._at - now) / RATE_S)


class Patience:
    """Learns callers' timeouts from their cancellations, because asyncio and sockets do not tell them.

    Requests go in order. But in a queue that is too long for its callers, the oldest has no time left, and
    neither has the next one when its turn comes. So while callers are giving up:

    1. If the whole queue can be served within their timeout, the oldest that still has time goes first.
       A pool of workers, which sends a request for each result, then stops losing any.
    2. Otherwise the newest goes first.
    3. Either alternates with those that have outlasted the usual timeout, so that neither kind of caller
       starves the other.

    Attributes:
        ended: Requests that have ended since `update_rate`. The owner of the queue adds to it.
        usual_s: After how long callers have given up, on average.
    """

    def __init__(self) -> None:
        self.ended, self.usual_s = 0, 0.0
        self._longest_s = 0.0
        self._sampled_until = self._longest_until = -inf
        """Until when `usual_s` and `_longest_s` are recent."""
        self._until = -inf
        """Until when the timeout applies: more than a few callers have given up."""
        self._reported_s, self._reported_until = 0.0, -inf
        """The timeout that a client has named, and until when that is recent."""
        self._was_oldest = False
        self._rate = self._rate_at = 0.0
        """Requests that end per second."""
        self._losses = RecentCount()
        """Callers that have given up."""
        self._wasted = RecentCount()
        """Those among them whose requests had started."""

    def was_in_vain(self, now: float) -> None:
        """A caller has given up after its request had left the queue."""
        self._wasted.add(now, 1)

    def update_rate(self, now: float) -> None:
        """Count `ended`. Without regular calls, a first caller that gives up would pass for many."""
        if self.ended and now > self._rate_at:
            passed_s = now - self._rate_at
            self._rate += (self.ended - self._rate * passed_s) / (RATE_S + passed_s)
            self.ended, self._rate_at = 0, now

    def has_losses(self, now: float) -> bool:
        """Whether more than a few callers are giving up."""
        self.update_rate(now)
        return self._losses.per_s(now) > LEFT_PART * max(1.0, self._rate)

    def reported(self, timeout_s: float, now: float) -> float:
        """A client withdraws requests. It knows their whole waits, of which this queue saw only the end.

        Returns the shortest timeout that any client has named of late. What suits its callers suits all.
        """
        if timeout_s <= OUTLASTED * self._reported_s or now >= self._reported_until:
            self._reported_s, self._reported_until = timeout_s, now + MEMORY_S
        return self._reported_s

    def gave_up(self, waited_s: float, now: float, count: int = 1) -> None:
        # A wait can be negative, as a host's `now` is the start of its pass.
        waited_s = max(waited_s, self._reported_s if now < self._reported_until else 0.0)
        self._losses.add(now, count)
        if self.has_losses(now):
            self._until = now + MEMORY_S
        elif now < self._until:
            return  # the others have a longer timeout, or they would give up too
        # A short wait counts for less: its caller may have spent most of its time in an earlier queue.
        weight = (waited_s / self.usual_s if waited_s < self.usual_s else 1) / 16
        self.usual_s += (waited_s - self.usual_s) * (weight if now < self._sampled_until else 1)
        self._sampled_until = now + MEMORY_S
        if waited_s >= self._longest_s or now >= self._longest_until:
            self._longest_s, self._longest_until = waited_s, now + MEMORY_S

    def seconds(self, now: float) -> float:
        """How long callers wait at present. Many have spent some of their time in an earlier queue."""
        return max(self.usual_s, min(self._longest_s, 1.5 * self.usual_s)) if now < self._until else inf

    def is_hopeless(self, waited_s: float, now: float) -> bool:
        """Whether the caller would probably leave before its result is there."""
        return now < self._until and self.usual_s / 3 < waited_s < OUTLASTED * self.seconds(now)

    def choose(self, oldest_s: float, newest_s: float, waiting: int, places: float, now: float) -> float:
        """The next request is the oldest that has waited for at most the result; without one, the newest.

        Args:
            oldest_s, newest_s: How long the two ends of the queue have waited.
            waiting: How many requests would start before a new one, if all went in order.
            places: How many are in progress with the next one.
        """
        self.update_rate(now)
        if now >= self._until:
            return OLDEST
        if not self.has_losses(now) and self.is_hopeless(oldest_s, now):
            self._until = now + MEMORY_S  # the queue still stands, and would soon be too long again
        has_outlasted = oldest_s >= OUTLASTED * self.seconds(now)
        self._was_oldest = has_outlasted and (not self._was_oldest or self.is_hopeless(newest_s, now))
        if self._was_oldest:
            return OLDEST
        # Requests that start in order and still end too late show that the estimate is too hopeful.
        rate = self._rate - WASTE_FACTOR * self._wasted.per_s(now)
        timely_s = TIMELY_PART * self.usual_s
        return timely_s - places / rate if waiting + places < rate * timely_s else NEWEST
