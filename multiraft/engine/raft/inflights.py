"""The window of appends that one follower was sent and has not acknowledged yet."""

from __future__ import annotations

from typing import Final

from multiraft.engine.raft.runs import UNLIMITED
from multiraft.types import Index

__all__ = ["Inflights"]

_NOTHING: Final[list[int]] = []
"""What a window holds that nothing was ever sent into; never changed."""


class Inflights:
    """Counts messages and their bytes, each named by the last index it carried.

    Two limits: `max_messages` is strict; `max_bytes` (0: none) is soft, in that a message is
    sent as long as the window holds less, and may overshoot. Plain lists, because an empty
    list costs a tenth of an empty deque; and made when they are first needed, because most of
    the thousands of windows are a follower's, who sends nothing.
    """

    __slots__ = (
        "_bytes",
        "_count",
        "_ends",
        "_held_bytes",
        "_max_bytes",
        "_max_messages",
        "_newest",
        "_newest_bytes",
    )

    def __init__(self, max_messages: int, max_bytes: int = 0) -> None:
        self._max_messages = min(max_messages, UNLIMITED)
        self._max_bytes = min(max_bytes, UNLIMITED)
        self._held_bytes = 0
        # The newest message is not in the lists, because it is usually the only one.
        self._count = self._newest = self._newest_bytes = 0
        self._ends: list[Index] = _NOTHING
        self._bytes: list[int] = _NOTHING

    @property
    def count(self) -> int:
        return self._count

    @property
    def held_bytes(self) -> int:
        return self._held_bytes

    def add(self, last: Index, size: int) -> bool:
        """A message that ends at `last` was sent; its entries weigh `size` bytes.

        Returns whether the window is full now.
        """
        assert self._count < self._max_messages, "nothing is sent into a full window"
        if self._count:
            assert last >= self._newest, "messages are sent in log order"
            if self._ends is _NOTHING:
                self._ends, self._bytes = [], []
            self._ends.append(self._newest)
            self._bytes.append(self._newest_bytes)
        self._count += 1
        self._newest, self._newest_bytes = last, size
        self._held_bytes += size
        return self._count >= self._max_messages or 0 < self._max_bytes <= self._held_bytes

    def free_to(self, index: Index) -> None:
        """Everything up to `index` was acknowledged."""
        if index >= self._newest:
            if self._count > 1:
                self._ends.clear()
                self._bytes.clear()
            self._count = self._held_bytes = 0
            return
        ends, freed = self._ends, 0
        while freed < len(ends) and ends[freed] <= index:
            freed += 1
        self._count -= freed
        self._held_bytes -= sum(self._bytes[:freed])
        del ends[:freed]
        del self._bytes[:freed]

    @property
    def full(self) -> bool:
        return self.is_full()

    def is_full(self) -> bool:
        return self._count >= self._max_messages or 0 < self._max_bytes <= self._held_bytes

    def reset(self) -> None:
        self._ends = self._bytes = _NOTHING
        self._count = self._held_bytes = 0
