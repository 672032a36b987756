"""How long the log's writes take, as noted by the writer's thread. Nothing is decided by it."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Final

from multiraft.statistics import Histogram
from multiraft.storage.writer import Channel

SLOW_MAX: Final = 64
"""Slow writes kept until somebody looks."""


class Pace:
    """How long writes take, each from its first byte to the end of its sync.

    Written by the writer's thread, read by any other: each step is one assignment.

    Attributes:
        took: All of them.
        slow_s: The times of writes that reached the threshold, oldest first. Whoever reads them removes them.
    """

    def __init__(self, threshold_s: float, now: Callable[[], float] = time.monotonic) -> None:
        self.now = now
        self._since: float | None = None
        self._channel: Channel | None = None
        self.slow_s: deque[float] = deque(maxlen=SLOW_MAX)
        self.took = Histogram()
        self._threshold_s = threshold_s

    @property
    def busy_since(self) -> float | None:
        """When the write in flight began. None also if it has ended and a busy loop has yet to notice."""
        channel = self._channel
        return self._since if channel is None or channel.busy() else None

    def begin(self, channel: Channel) -> None:
        self._since, self._channel = self.now(), channel

    def end(self, took_s: float) -> None:
        self._since = self._channel = None
        self.took.add(took_s)
        if took_s >= self._threshold_s:
            self.slow_s.append(took_s)

    def __enter__(self) -> None:
        self._since = self.now()

    def __exit__(self, *_: object) -> None:
        if self._since is not None:
            self.end(self.now() - self._since)
