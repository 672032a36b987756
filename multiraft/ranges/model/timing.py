"""What makes the parts of a transaction agree on the time, although each range has its own. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from multiraft.database_errors import Conflict
from multiraft.ranges.model.limits import SKEW_MS, TIME_MAX
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.spans import Span, lower


class Late(Conflict):
    """No single time explains all that an attempt has seen. The coordinator repeats it."""


class Timing(NamedTuple):
    """The last check of a request that is one part of a transaction.

    Attributes:
        time: `Item.now_ms` for its functions.
        deadline: A range whose time has reached this refuses it. 0 for none.
        held: The attempt has had all its keys locked since `time`. A Prepare then deletes those that have
            expired by `time`, in spite of these locks.
    """

    time: int
    deadline: int = 0
    held: bool = False

    def encode(self) -> Sequence[Any]:
        return [[*self]]


def timing_in(checks: Sequence[Sequence[Any]]) -> Timing | None:
    return tuple.__new__(Timing, checks[-1][0]) if checks and len(checks[-1]) == 1 else None


class Window:
    """The times from `start` to before `end`, at which everything that an attempt has seen was true.

    Attributes:
        start: The latest time of a range when it locked or validated. Items may have expired up to then.
        end: The earliest expiry among the items.
        time: `Item.now_ms` of the attempt. 0 until a function has used it, or the commit has begun.
    """

    def __init__(self, now_ms: Callable[[], int], time: int = 0) -> None:
        self._now_ms = now_ms
        self.start, self.end, self.time = time, TIME_MAX, time
        self._held = Footprint()
        self._offered = self._reads = self._outdated = 0

    def check(self) -> None:
        if self.start >= self.end or 0 < self.time <= self._outdated:
            raise Late("an item expired or changed while the transaction ran")

    def narrow(self, start: int, end: int) -> None:
        self.start, self.end = max(self.start, start), min(self.end, end)

    def hold(self, locks: Iterable[bytes | Span]) -> None:
        """These are locked, and the window has been narrowed for them."""
        for lock in locks:
            if isinstance(lock, bytes):
                self._held.points[lock] = False
            else:
                self._held.spans.append((*lock, False))

    def holds(self, lock: bytes | Span) -> bool:
        if isinstance(lock, bytes):
            return lock in self._held
        start, end = lock
        return any(first <= start and lower(last, end) == end for first, last, _ in self._held.spans)

    def holds_all(self, locks: Sequence[bytes | Span]) -> bool:
        return all(map(self.holds, locks)) if self._held else not locks

    def entry_time(self) -> int:
        """`now` for the next entry: what has expired in one range must have in the next one too."""
        now = self._now_ms()
        return max(now, min(self.start, now + SKEW_MS))

    def _latest(self) -> int:
        return self.time or max(self.start, min(self._now_ms(), self.end - 1))

    def for_entry(self, used: Sequence[bytes | Span]) -> Timing:
        """The timing of a Prepare or Commit that reads these keys. It fixes the time."""
        self.time = self._latest()
        self.narrow(self.time, TIME_MAX)
        if self.holds_all(used):
            return Timing(self.time, 0, self.time >= self.start)
        return tuple.__new__(Timing, (self.time, self.end, False))

    @contextmanager
    def reading(self, used: Sequence[bytes | Span]) -> Iterator[Timing]:
        """The timing of a read. Concurrent ones are offered the same time, since any of them may fix it."""
        if not self._reads:
            self._offered = self._latest()
        self._reads += 1
        try:
            yield Timing(self._offered, 0, self._offered >= self.start and self.holds_all(used))
        finally:
            self._reads -= 1

    def note(self, time: int, is_used: bool, is_outdated: bool) -> None:
        """Record what a read has said about the time that it was offered."""
        if is_used:
            self.time = time
            self.narrow(time, TIME_MAX)
        if is_outdated:
            self._outdated = time
