"""A link's requests of one kind: those that wait, and how many are in flight."""

from __future__ import annotations

import time
from collections import OrderedDict
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final

from multiraft.remote.messages import SlowDown
from multiraft.runtime.patience import Patience
from multiraft.span_map import SpanMap

if TYPE_CHECKING:
    from multiraft.remote.link import Request

WINDOW_MIN: Final = 4
GROWTH: Final = 0.125
"""What a reply adds to a window that is too small, while callers give up. Otherwise it adds 1."""
SLOW_S: Final = 3.0
"""How long a window outlasts the last `SlowDown`, and the last request that it has held back."""


class Lane:
    """An overloaded host asks for a smaller `window`. Else it would spend its time on reading requests and
    then their withdrawals. Here waiting costs it nothing.
    """

    def __init__(self) -> None:
        self.queue: OrderedDict[Request, None] = OrderedDict()
        self.count = self.size = 0
        self.patience = Patience()
        self.window: float | None = None
        self._until = self._asked_at = 0.0
        self._crowded_at = SpanMap(-inf)
        """When the host last named each span in a `SlowDown`."""
        self._gave_up_at = -inf

    def is_slowed(self) -> bool:
        return self.window is not None and time.monotonic() <= self._until

    def limit(self, usual: int) -> int:
        if self.window is not None and not self.is_slowed():
            self.window, self._crowded_at = None, SpanMap(-inf)
        return usual if self.window is None else min(usual, int(self.window))

    def due(self, usual: int) -> list[Request]:
        """The queued requests to send now, in order. There must be some."""
        self.patience.update_rate(time.monotonic())
        room = self.limit(usual) - self.count
        if self.window is None and len(self.queue) <= room:
            return [*self.queue]
        return self._choose(min(room, len(self.queue)))

    def _choose(self, count: int) -> list[Request]:
        now, patience = time.monotonic(), self.patience
        if patience.seconds(now) == inf:
            return [*islice(self.queue, max(0, count))]
        first: list[Request] = []
        timely: list[Request] = []
        last: list[Request] = []
        chosen: set[Request] = set()
        # Each of these passes through the queue once, and skips what the others have taken.
        from_oldest, from_timely, from_newest = (
            (each for each in order if each not in chosen)
            for order in (self.queue, self.queue, reversed(self.queue))
        )
        oldest, newest = next(from_oldest), next(from_newest)
        is_choosy = self.window is not None and now < self._gave_up_at + SLOW_S
        while len(chosen) < count:
            oldest = next(from_oldest) if oldest in chosen else oldest
            newest = next(from_newest) if newest in chosen else newest
            oldest_s, newest_s = now - oldest.called_at, now - newest.called_at
            taken = len(chosen)
            most_s = patience.choose(oldest_s, newest_s, len(self.queue) - count, self.count + count, now)
            if oldest_s <= most_s:
                first.append(request := oldest)
            elif newest_s <= most_s:
                request = next((each for each in from_timely if now - each.called_at <= most_s), newest)
                timely.append(request)
            elif is_choosy and self.count + taken and patience.is_hopeless(newest_s, now):
                break  # the host could not tell that it has waited here
            else:
                last.append(request := newest)
            chosen.add(request)
        return first + timely + last[::-1]  # the host takes the last to arrive for the newest

    def gave_up(self, request: Request) -> None:
        now = self._gave_up_at = time.monotonic()
        self.patience.gave_up(now - request.called_at, now)
        if request not in self.queue:
            self.patience.was_in_vain(now)

    def answered(self) -> None:
        """While others wait. If the window lapsed now, the host would get them all at once."""
        if self.window is not None:
            now = time.monotonic()
            self.window += GROWTH if now < self._gave_up_at + SLOW_S else 1
            self._until = now + SLOW_S

    def slow_down(self, asked: SlowDown) -> None:
        now = self._asked_at = time.monotonic()
        self._crowded_at.update((start, end, now) for start, end in asked.spans)
        # The constant favours small windows, so that clients come to equal ones.
        self.window = min(self.window or self.count, self.count) * asked.factor + WINDOW_MIN
        self._until = now + SLOW_S

    def spares(self, key: bytes | None) -> bool:
        """Whether a request has no part in the overload: the host has not named its span of late."""
        return key is None or self._crowded_at.get(key) < self._asked_at - SLOW_S
