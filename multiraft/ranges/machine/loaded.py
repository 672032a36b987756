"""Bounds the stored values that one request holds. It may use 10,000 items of 8 MiB, and return little."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from typing import Final

from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.outcomes import SLOW, Rejected

HELD_BYTES: Final = 4 << 20
"""Values that a request holds whether or not it needs them again."""
KEPT_BYTES: Final = 64 << 20
"""Values that it keeps for its later calls. It may also reload this much on the event loop."""


class _Dropped(bytes):
    """Not None, because the item exists."""


DROPPED: Final = _Dropped()
"""Replaces the value of an unchanged item. `run_calls` reads it again before a function sees the item."""


def drop_beyond(held: int, item: Item) -> int:
    """Drop the value of an item that was just loaded, unless it fits. Returns the new total of `held`."""
    if not item._value:
        return held
    if held and held + len(item._value) > HELD_BYTES:
        item._value = DROPPED
        return held
    return held + len(item._value)


def restore(keys: Keyspace, item: Item) -> None:
    head = keys.head(item.key)
    assert head is not None, "nothing is stored while a request runs"
    item._value = head.value


class Kept:
    """The values that `run_calls` loads beyond `HELD_BYTES`. Each goes after its key's last call.

    Those that do not fit go at the next load, and are reloaded. Too much of that moves the request to a
    worker, where the room grows to four times `KEPT_BYTES`. Apply can neither move nor refuse a request,
    so it then keeps all that it needs again.
    """

    def __init__(self, calls: Sequence[Call], *, is_inline: bool, is_apply: bool) -> None:
        self._is_inline, self._is_apply = is_inline, is_apply
        self._last_call = {call[1]: at for at, call in enumerate(calls)}
        self._heap: list[tuple[int, int, int, Item]] = []
        """The position of the call after which it can go, that of its load, its size, and the item."""
        self._loaded: set[bytes] = set()
        self._size = self._reloaded = 0

    def add(self, key: bytes, item: Item, at: int) -> None:
        """Count an item that was just loaded for the call at a position. Raises: Rejected with `SLOW`."""
        while self._heap and self._heap[0][0] < at:
            _, _, size, done = heappop(self._heap)
            self._size -= size
            if not done._writes:
                done._value = DROPPED
        if not (size := len(item._value or b"")):
            return
        if key in self._loaded:
            self._reloaded += size
        self._loaded.add(key)
        is_thrashing = self._reloaded > KEPT_BYTES
        if is_thrashing and self._is_inline:
            raise Rejected(SLOW)
        self._size += size
        room = min(KEPT_BYTES + self._reloaded // 16, 4 * KEPT_BYTES)
        stays = self._size <= room or (is_thrashing and self._is_apply)
        heappush(self._heap, (self._last_call[key] if stays else at, at, size, item))
