"""Estimates the most frequent keys of the last seconds, in bounded time and memory. No I/O."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from random import Random
from typing import Final

SECONDS: Final = 10
SAMPLES: Final = 64
"""After each so many in one second, samples are taken half as often."""
KEPT: Final = 64
"""Keys of each past second."""
KEYS_PER_SAMPLE: Final = 16


class Samples:
    """The caller counts `skip` down for each event, and calls `take` when it is negative."""

    def __init__(self) -> None:
        self.skip = 0
        self._stride, self._taken, self._events = 1, 0, 0
        self._counts: Counter[bytes] = Counter()
        self._past: deque[list[tuple[bytes, int]]] = deque(maxlen=SECONDS)
        self._random = Random(0)

    def note(self, keys: Sequence[bytes]) -> None:
        self.skip -= 1
        if self.skip < 0:
            self.take(keys)

    def take(self, keys: Sequence[bytes]) -> None:
        # Not scaled up for the keys left out, or a bulk load's would look hot.
        for key in keys if len(keys) <= KEYS_PER_SAMPLE else self._random.sample(keys, KEYS_PER_SAMPLE):
            self._counts[key] += self._stride
        self._events += self._stride
        self._taken += 1
        if not self._taken % SAMPLES:
            self._stride *= 2
        self._draw()

    def _draw(self) -> None:
        """A fixed stride would always miss some keys of a cyclic workload."""
        self.skip = self._random.randrange(2 * self._stride - 1)

    def next_second(self) -> None:
        self._past.append(self._counts.most_common(KEPT))
        self._stride = self._events // SAMPLES or 1
        self._counts, self._taken, self._events = Counter(), 0, 0
        self._draw()

    def rates(self) -> list[tuple[bytes, float]]:
        """Events per second of the most frequent keys."""
        total = self._counts.copy()
        for second in self._past:
            total.update(dict(second))
        return [(key, count / (len(self._past) + 0.5)) for key, count in total.most_common(KEPT)]
