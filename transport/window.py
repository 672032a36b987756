"""Bounds in time what a lane has handed to the network. Pure: it is told the time.

Bytes in socket buffers and proxies cannot be overtaken, and these hold megabytes: seconds on a narrow link.
So a lane sends only as much ahead as the other host has lately read in `allowed_s`, and the rest waits in
its `Backlog`, where groups take turns. HTTP/2 PINGs between the data tell what was read. Every release
answers them, in their order in the stream.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final, NamedTuple

QUEUE_S: Final = 0.1
"""How long bytes may wait on the way, beyond two round trips. With one, the window could not grow."""
BYTES_MIN: Final = 32 << 10
BYTES_FIRST: Final = 256 << 10
BYTES_MAX: Final = 8 << 20
"""More than HTTP/2's flow control lets leave, so that this is not the limit of a wide link."""
PINGS: Final = 4
"""For each window of bytes."""
FOREIGN_S: Final = 2.0
"""A delay that the smallest window leaves for so long is not ours: other traffic fills the link, or the route
has changed. Holding back for it would only starve the lane."""
FOREIGN_TIMES: Final = 8
"""Each further rise must last so many times as long. It may be another host's lane, which would outbid us."""
SHRINK: Final = 0.75
"""At most, for each late answer: one pause of the other host says little about the link."""


class _Ping(NamedTuple):
    position: int
    """The bytes that were sent before it."""
    sent_at: float
    ahead: int
    """Those of them that were not known to be read."""


class _Answer(NamedTuple):
    position: int
    at: float


class Window:
    """The unconfirmed bytes of one session, and how many there may be."""

    def __init__(self) -> None:
        self.size = BYTES_FIRST
        self.sent = 0
        """The writer adds to it."""
        self.ping_at = 0
        """A ping is due when `sent` has reached this. The first one measures the empty link."""
        self._confirmed = 0
        self._trip_s = inf
        """A round trip with nothing of ours in the way."""
        self._foreign_s = 0.0
        """What others add to it."""
        self._patience_s = FOREIGN_S
        self._late_since = self._late_s = inf
        """Since when all answers have been late at the smallest window, and the quickest of them."""
        self._pings: deque[_Ping] = deque()
        self._answers: deque[_Answer] = deque()
        """Those of the last `allowed_s`."""
        self._before = 0
        """What was confirmed before them."""

    @property
    def room(self) -> int:
        return self._confirmed + self.size - self.sent

    @property
    def allowed_s(self) -> float:
        return 2 * self._trip_s + QUEUE_S + self._foreign_s

    def ping(self, now: float) -> int:
        """A ping leaves behind all that was sent. Returns the position that it carries."""
        self._pings.append(_Ping(self.sent, now, self.sent - self._confirmed))
        self.ping_at = self.sent + self.size // PINGS
        return self.sent

    def answered(self, position: int, now: float) -> None:
        """The other host has read everything before the ping with that position."""
        while self._pings and self._pings[0].position <= position:
            self._confirm(self._pings.popleft(), now)

    def _confirm(self, ping: _Ping, now: float) -> None:
        took_s = now - ping.sent_at
        self._measure(ping, took_s, now)
        new, self._confirmed = ping.position - self._confirmed, ping.position
        self._answers.append(_Answer(ping.position, now))
        while self._answers[0].at < now - self.allowed_s:
            self._before = self._answers.popleft().position
        if took_s > self.allowed_s:
            # The answers of one window together shrink it to what would have been in time.
            size = int(self.size * max(SHRINK, (self.allowed_s / took_s) ** (1 / PINGS)))
        elif 2 * took_s - self._foreign_s < self.allowed_s and 2 * ping.ahead >= self.size:
            size = self.size + new  # twice as much would be in time too: it doubles in each round trip
        else:
            size = max(self.size, ping.position - self._before)
        self.size = min(max(size, BYTES_MIN), BYTES_MAX)
        last = self._pings[-1].position if self._pings else ping.position
        self.ping_at = last + self.size // PINGS

    def _measure(self, ping: _Ping, took_s: float, now: float) -> None:
        self._trip_s = min(self._trip_s, took_s)
        self._foreign_s = min(self._foreign_s, took_s - self._trip_s)
        if took_s < self._trip_s + QUEUE_S:
            self._patience_s = FOREIGN_S
        if took_s <= self.allowed_s or self.size > BYTES_MIN or ping.ahead > 2 * BYTES_MIN:
            self._late_since = self._late_s = inf
            return
        self._late_since, self._late_s = min(self._late_since, now), min(self._late_s, took_s)
        if now >= self._late_since + self._patience_s:
            self._foreign_s = self._late_s - self._trip_s
            self._patience_s *= FOREIGN_TIMES
            self._late_since = self._late_s = inf
