"""Bounds the stored values that one request holds. It may use 10,000 items of 8 MiB, and return little."""

from __future__ import annotations

from typing import Final

from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.model.item import Item

HELD_BYTES: Final = 4 << 20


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
