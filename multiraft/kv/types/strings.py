"""Strings: an item's value, without fields."""

from __future__ import annotations

from typing import Final

from multiraft.kv.types.numbers import float_sum, integer_sum
from multiraft.kv.types.tags import STRING, WRONG_TYPE, typed
from multiraft.ranges import Item, Refused, function

VALUE_BYTES_MAX: Final = 8 << 20
"""How far a string can grow. Every change rewrites all of it."""
TOO_LONG: Final = Refused("ERR string exceeds maximum allowed size (proto-max-bulk-len)")


@typed(STRING, "get", read_only=True)
def get(item: Item) -> bytes | None:
    return item.value


get.returns_value = True


@function("put")
def put(
    item: Item, value: bytes, expires_ms: int, keep_expiry: bool, only: bool | None, give_old: bool
) -> bytes | str | Refused | None:
    """Replace an item of any type, `only` if it exists (True) or is missing (False).

    Returns the old value with `give_old`; otherwise "OK", or None if nothing was set.
    """
    old = item.value
    if give_old and item.tag != STRING:
        return WRONG_TYPE
    if only is not None and only != (old is not None):
        return old if give_old else None
    if keep_expiry and old is not None:
        expires_ms = item.expires_ms
    item.delete()
    item.value = value
    if expires_ms:
        item.expires_ms = expires_ms
    return old if give_old else "OK"


@typed(STRING, "take", frees_space=True)
def take(item: Item) -> bytes | None:
    value = item.value
    if value is not None:
        item.delete()
    return value


@typed(STRING, "get_and_expire")
def get_and_expire(item: Item, expires_ms: int) -> bytes | None:
    if item.value is not None:
        item.expires_ms = expires_ms
    return item.value


put.trusts_expiry = get_and_expire.trusts_expiry = True


@typed(STRING, "add")
def add(item: Item, amount: int) -> int | Refused:
    total = integer_sum(item.value, amount)
    if isinstance(total, int):
        item.value = b"%d" % total
    return total


@typed(STRING, "add_float")
def add_float(item: Item, amount: bytes) -> bytes | Refused:
    total = float_sum(item.value, amount)
    if isinstance(total, bytes):
        item.value = total
    return total


@typed(STRING, "append")
def append(item: Item, more: bytes) -> int | Refused:
    value = (item.value or b"") + more
    if len(value) > VALUE_BYTES_MAX:
        return TOO_LONG
    item.value = value
    return len(value)


@typed(STRING, "length", read_only=True)
def length(item: Item) -> int:
    return len(item.value or b"")


def span(first: int, last: int, size: int) -> tuple[int, int]:
    """Turn inclusive offsets, which count from the end if negative, into the bounds of a slice."""
    first = max(first + size if first < 0 else first, 0)
    last = max(last + size if last < 0 else last, 0)
    return first, min(last + 1, size)


@typed(STRING, "get_range", read_only=True)
def get_range(item: Item, first: int, last: int) -> bytes:
    value = item.value or b""
    return b"" if last < first < 0 else value[slice(*span(first, last, len(value)))]


@typed(STRING, "set_range")
def set_range(item: Item, offset: int, piece: bytes) -> int | Refused:
    value = item.value or b""
    if not piece:
        return len(value)
    if offset + len(piece) > VALUE_BYTES_MAX:
        return TOO_LONG
    item.value = value = value[:offset].ljust(offset, b"\0") + piece + value[offset + len(piece) :]
    return len(value)
