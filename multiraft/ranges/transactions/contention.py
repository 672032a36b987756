"""What a host has seen of contended keys. These are hints: they change only the speed. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

HOT_S: Final = 1.0
HOT_CONFLICTS: Final = 3
"""So many transactions that conflict within `HOT_S` make a key hot."""
HOT_BATCHES: Final = 8
"""So many batches in progress with the same keys do too."""
EXEMPT_S: Final = 10.0
EXEMPT_FACTOR: Final = 10
KEYS_KEPT: Final = 1024
KEYS_NOTED: Final = 8
"""Of one request."""


class Contention:
    def __init__(self) -> None:
        self.hot: dict[bytes, float] = {}
        """Until when the transactions that read a key share their commits (convoy.py)."""
        self._conflicts: dict[bytes, tuple[set[bytes], float]] = {}
        self._exempt: dict[bytes, float] = {}
        self._uses: dict[bytes, int] = {}
        self._batches: dict[frozenset[bytes], int] = {}
        self._crowded: dict[frozenset[bytes], float] = {}

    def begin_batch(self, keys: frozenset[bytes], clock: Callable[[], float]) -> bool:
        """Whether it should share a commit. With only one key in common, `anchor_among` does better."""
        count = self._batches[keys] = self._batches.get(keys, 0) + 1
        if count >= HOT_BATCHES:
            if len(self._crowded) > KEYS_KEPT:
                self._crowded.clear()
            self._crowded[keys] = clock() + HOT_S
        # Also the first few after a shared commit: by themselves they would abort the next one.
        return keys in self._crowded and self._crowded[keys] > clock()

    def end_batch(self, keys: frozenset[bytes]) -> None:
        if count := self._batches.pop(keys) - 1:
            self._batches[keys] = count

    def anchor_among(self, keys: Sequence[bytes]) -> bytes:
        """The key that recent commits have used most. The anchor's range takes no locks."""
        uses = self._uses
        if len(uses) > KEYS_KEPT:
            uses = self._uses = {key: count // 2 for key, count in uses.items() if count > 1}
        for key in keys:
            uses[key] = uses.get(key, 0) + 1
        return max(keys, key=uses.__getitem__)

    def conflicted(self, age: bytes, keys: Iterable[bytes], now: float) -> None:
        """A transaction that reads and writes these keys did not commit."""
        if len(self._conflicts) > KEYS_KEPT:
            self._conflicts.clear()
        for key in keys:
            if key not in self._conflicts or now > self._conflicts[key][1]:
                self._conflicts[key] = set(), now + HOT_S
            self._conflicts[key][0].add(age)
            if len(self._conflicts[key][0]) >= HOT_CONFLICTS:
                del self._conflicts[key]
                self.heat(key, now)

    def exempt(self, key: bytes, now: float, lost_s: float = 0.0) -> None:
        """The transactions on this key cannot share commits. It took `lost_s` to find that out."""
        if len(self._exempt) > KEYS_KEPT:
            self._exempt.clear()
        self._exempt[key] = now + max(EXEMPT_S, EXEMPT_FACTOR * lost_s)
        self.hot.pop(key, None)

    def heat(self, key: bytes, now: float) -> None:
        if self._exempt.get(key, now) > now:
            return
        self.hot.pop(key, None)
        self.hot[key] = now + HOT_S
        if len(self.hot) > KEYS_KEPT:
            del self.hot[next(iter(self.hot))]

    def first_hot(self, keys: Iterable[bytes], now: float) -> bytes | None:
        return next((key for key in keys if self.hot.get(key, now) > now), None)
