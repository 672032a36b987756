"""What a host has seen of contended keys. These are hints: they change only the speed. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

HOT_S: Final = 1.0
HOT_CONFLICTS: Final = 3
"""So many transactions that conflict within `HOT_S` make a key hot."""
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
