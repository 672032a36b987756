"""The functions that every host has, behind `put(ttl=)`, `insert`, `add` and the command line.

They run on the leader like an application's, so apply does not depend on them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Any, Final

from multiraft.ranges.model.item import INCOMPLETE, Item, Pair
from multiraft.ranges.model.limits import TIME_MAX

PUT_TTL, INSERT, ADD, DESCRIBE, LOAD = ".put-ttl", ".insert", ".add", ".describe", ".load"
LOAD_PART: Final = ".load-part"
LOADING: Final = b"multiraft: incomplete restore "
"""Starts the value of an item whose fields the command of 0.7 or earlier has not loaded completely."""
FIELDS_MASK: Final = (1 << 32) - 1
"""Between these bits and `INCOMPLETE`, an item's number of fields tells one load from another."""
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FIELDS_STEP: Final = 16


def ttl_ms(ttl: float) -> int:
    if isinstance(ttl, bool) or not isinstance(ttl, (int, float)):
        raise TypeError(f"ttl must be a number of seconds, not {type(ttl).__name__}")
    if not 0 < ttl < TIME_MAX // 2000:
        raise ValueError(f"ttl must be positive and below {TIME_MAX // 2000:,} seconds, not {ttl!r}")
    return math.ceil(ttl * 1000)


def checked_amount(amount: int) -> int:
    if isinstance(amount, bool) or not isinstance(amount, int):
        raise TypeError(f"the amount must be an integer, not {type(amount).__name__}")
    if not -(1 << 63) <= amount < 1 << 63:
        raise ValueError("the amount must be a signed 64-bit integer")
    return int(amount)


def put(item: Item, value: bytes, ms: int) -> None:
    item.delete()
    item.value, item.expires_ms = value, ms and item.now_ms + ms


def insert(item: Item, value: bytes, ms: int) -> bool:
    if item.value is not None:
        return False
    put(item, value, ms)
    return True


def add(item: Item, amount: int) -> int:
    text = b"0" if item.value is None else item.value
    if item.tag or not _INTEGER.fullmatch(text) or not -(1 << 63) <= int(text) < 1 << 63:
        raise ValueError("the key does not hold a signed 64-bit integer in decimal")
    total = int(text) + checked_amount(amount)
    if not -(1 << 63) <= total < 1 << 63:
        raise OverflowError("the total would not fit a signed 64-bit integer")
    item.value = b"%d" % total
    return total


def describe(item: Item, start: bytes, count: int, size: int) -> list[Any] | None:
    """Value, tag, expiry, version, number of fields, and from `start` about `count` or `size` of those.

    The number is -1 while they are being restored.
    """
    if item.value is None:
        return None
    if item._count >= INCOMPLETE:
        return [item.value, item.tag, item.expires_ms, item.version, -1, []]
    fields: list[Pair] = []
    while size > 0 and (some := item.fields.scan(start, limit=min(count - len(fields), _FIELDS_STEP))):
        for name, value in some:
            if size > 0:
                fields.append((name, value))
                start, size = name + b"\0", size - len(name) - len(value)
    return [item.value, item.tag, item.expires_ms, item.version, len(item.fields), fields]


def load(
    item: Item, after: bytes | bool, value: bytes, tag: int, expires: int, fields: Sequence[Pair]
) -> bool:
    """Write an item. Returns False if that is skipped.

    Args:
        after: Whether to overwrite. The command of 0.7 writes parts, and gives the value that the last left.
    """
    if isinstance(after, bytes):
        if item.value != after:
            return False
    elif after or item.value is None or is_incomplete(item.value, item._count):
        item.delete()
    else:
        return False
    item.value, item.tag, item.expires_ms = value, tag, expires
    for name, field in fields:
        item.fields.put(name, field)
    return True


def is_incomplete(value: bytes, field_count: int) -> bool:
    """`field_count` is that of the item's row, or of `describe`."""
    return not 0 <= field_count < INCOMPLETE or (field_count > 0 and value.startswith(LOADING))


def load_part(item: Item, after: int | bool, mark: int, *rest: Any) -> bool:
    """`load` for one part of a large item. Returns False if another write has come in between.

    Args:
        after: The `mark` of the part before. For the first part, whether to overwrite.
        mark: `INCOMPLETE` and a random number above `FIELDS_MASK`. 0 for the last part.
    """
    if isinstance(after, bool):
        is_written = load(item, after, *rest)
    elif is_written := item._count & ~FIELDS_MASK == after and item.value is not None:
        item._count &= FIELDS_MASK
        load(item, item.value or b"", *rest)
    if is_written:
        item._count |= mark
    return is_written
