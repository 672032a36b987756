"""What a host has seen of contended keys. These are hints: they change only the speed. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final

HOT_S: Final = 1.0
HOT_CONFLICTS: Final = 3
"""So many conflicts within `HOT_S` make a key hot."""
HOT_WAITING: Final = 3
"""So does a queue of this length for its latch."""
PARTNERS_S: Final = 2.0
"""How often a key's partners are learned anew."""
SCORE_MAX, PENALTY = 16, 4
"""A score rises by 1 or falls by `PENALTY`, so it stays positive if exceptions are rare."""
EXEMPT_S: Final = 10.0
EXEMPT_FACTOR: Final = 10
KEYS_KEPT: Final = 1024
KEYS_NOTED: Final = 8
"""Of one request."""
RECENT_MAX: Final = 128


def _scored(score: int, agrees: bool) -> int:
    return min(score + 1, SCORE_MAX) if agrees else max(score - PENALTY, -SCORE_MAX)


class Contention:
    def __init__(self) -> None:
        self.hot: dict[bytes, float] = {}
        """Until when the transactions that read a key share their commits (convoy.py)."""
        self._conflicts: dict[bytes, tuple[set[bytes], float]] = {}
        self._exempt: dict[bytes, float] = {}
        self._recent = OrderedDict[bytes, bool]()
        self._uses: dict[bytes, int] = {}
        self._partners: dict[bytes, tuple[frozenset[bytes], int, float]] = {}
        self._scores: dict[bytes, int] = {}
        """Negative for a key whose transactions often meet others that do not use it."""

    def is_quiet(self, key: bytes, now: float) -> bool:
        """Note a transaction's read. Returns whether it will probably meet no other one on this key."""
        is_recent = self._recent.pop(key, False)
        self._recent[key] = True
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)
        return not is_recent and self.hot.get(key, now) <= now

    def anchor_among(self, keys: Sequence[bytes]) -> bytes:
        """The key that recent commits have used most. The anchor's range takes no locks."""
        uses = self._uses
        if len(uses) > KEYS_KEPT:
            uses = self._uses = {key: count // 2 for key, count in uses.items() if count > 1}
        for key in keys:
            uses[key] = uses.get(key, 0) + 1
        busiest = max(keys, key=uses.__getitem__)
        # Requests with the same keys in another order must agree, or they could not share a commit.
        if uses[busiest] > HOT_CONFLICTS:
            return min([key for key in keys if uses[key] == uses[busiest]])
        return busiest

    def partners(self, key: bytes) -> frozenset[bytes]:
        """The keys that nearly all its contending transactions write, including itself."""
        return self._partners[key][0] if key in self._partners else frozenset([key])

    def come_together(self, keys: set[bytes]) -> bool:
        """Whether several contending transactions have had just these keys."""
        known = [self._partners[key] for key in keys if key in self._partners]
        return any(found == keys and score >= HOT_CONFLICTS for found, score, _ in known)

    def note(self, keys: Sequence[bytes], now: float) -> frozenset[bytes]:
        """Record a contending transaction's keys. Returns those that all its rivals use too.

        Only such a key should have a convoy. Other convoys would wait for each other's locks.
        """
        if len(self._partners) > KEYS_KEPT:
            self._partners = {
                key: each for key, each in self._partners.items() if self.hot.get(key, now) > now
            }
            self._scores.clear()
        common = own = frozenset(keys)
        for key in keys:
            found, score, until = self._partners.get(key, (own, 0, now + PARTNERS_S))
            if found < own and until < now:
                found, score, until = own, 0, now + PARTNERS_S
            elif (score := _scored(score, found <= own)) < 0:
                found, score = found & own, 0
            self._partners[key] = found, score, until
            common &= found
        for key in common or keys:
            self._scores[key] = _scored(self._scores.get(key, 0), bool(common))
            if self._scores[key] < 0:
                self.hot.pop(key, None)
        return common

    def conflicted(
        self, age: bytes, keys: Sequence[bytes], anchor: bytes | None, now: float, waiting: int = 0
    ) -> None:
        """A transaction that reads and writes these keys did not commit, or queued among `waiting`."""
        if not (common := self.note(keys, now)) or 0 < waiting < HOT_WAITING:
            return
        key = self.first_hot(sorted(common), now) or (anchor if anchor and anchor in common else min(common))
        if len(self._conflicts) > KEYS_KEPT:
            self._conflicts.clear()
        if key not in self._conflicts or now > self._conflicts[key][1]:
            self._conflicts[key] = set(), now + HOT_S
        self._conflicts[key][0].add(age)
        # Where commits are slow, even a long queue has few grants per second.
        if (self._scores[key] if waiting else len(self._conflicts[key][0])) >= HOT_CONFLICTS:
            del self._conflicts[key]
            self.heat(key, now)

    def exempt(self, key: bytes, now: float, lost_s: float = 0.0) -> None:
        """The transactions on this key cannot share commits. It took `lost_s` to find that out."""
        if len(self._exempt) > KEYS_KEPT:
            self._exempt.clear()
        self._exempt[key] = now + max(EXEMPT_S, EXEMPT_FACTOR * lost_s)
        self.hot.pop(key, None)

    def heat(self, key: bytes, now: float) -> None:
        if self._exempt.get(key, now) > now or self._scores.get(key, 0) < 0:
            return
        self.hot.pop(key, None)
        self.hot[key] = now + HOT_S
        if len(self.hot) > KEYS_KEPT:
            del self.hot[next(iter(self.hot))]

    def first_hot(self, keys: Iterable[bytes], now: float) -> bytes | None:
        return next((key for key in keys if self.hot.get(key, now) > now), None)
