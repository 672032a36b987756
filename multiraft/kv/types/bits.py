"""Strings as arrays of bits. Bit 0 is the most significant bit of the first byte."""

from __future__ import annotations

from typing import Final

from multiraft.kv.types.strings import TOO_LONG, VALUE_BYTES_MAX, span
from multiraft.kv.types.tags import STRING, typed
from multiraft.ranges import Item, Refused

GET, SET, INCRBY = range(3)
WRAP, SAT, FAIL = range(3)
BYTE: Final = 8

Step = tuple[int, bool, int, int, int, int]
"""One operation of BITFIELD: action, signed, width, offset, operand and overflow rule."""


def _read(value: bytes | bytearray, offset: int, width: int, signed: bool = False) -> int:
    start, stop = offset // 8, (offset + width + 7) // 8
    number = int.from_bytes(value[start:stop].ljust(stop - start, b"\0")) >> -(offset + width) % 8
    number &= (1 << width) - 1
    return number - (1 << width) if signed and number >> width - 1 else number


def _flip(value: bytearray, offset: int, width: int, mask: int) -> None:
    start, stop = offset // 8, (offset + width + 7) // 8
    mask = mask % (1 << width) << -(offset + width) % 8
    value[start:stop] = (int.from_bytes(value[start:stop]) ^ mask).to_bytes(stop - start)


def _fit(number: int, signed: bool, width: int, overflow: int) -> int | None:
    low = -(1 << width - 1) if signed else 0
    high = low + (1 << width) - 1
    if overflow == WRAP or low <= number <= high:
        return (number - low) % (1 << width) + low
    return min(max(number, low), high) if overflow == SAT else None


@typed(STRING, "bits.get", read_only=True)
def get(item: Item, *steps: Step) -> list[int]:
    return [_read(item.value or b"", offset, width, signed) for _, signed, width, offset, _, _ in steps]


@typed(STRING, "bits.change")
def change(item: Item, *steps: Step) -> list[int | None] | Refused:
    size = max((offset + width + 7) // 8 for action, _, width, offset, _, _ in steps if action != GET)
    if size > VALUE_BYTES_MAX:
        return TOO_LONG
    value = bytearray((item.value or b"").ljust(size, b"\0"))
    results: list[int | None] = []
    for action, signed, width, offset, operand, overflow in steps:
        old = _read(value, offset, width, signed)
        if action == GET:
            results.append(old)
            continue
        wanted = old + operand if action == INCRBY else operand if signed else operand % (1 << 64)
        if (new := _fit(wanted, signed, width, overflow)) is not None:
            _flip(value, offset, width, old ^ new)
        results.append(old if action == SET and new is not None else new)
    if bytes(value) != item.value:
        item.value = bytes(value)
    return results


@typed(STRING, "bits.count", read_only=True)
def count(item: Item, first: int, last: int, unit: int) -> int:
    """Count the ones between two inclusive offsets, given in units of `unit` bits."""
    value = item.value or b""
    start, stop = span(first, last, len(value) * 8 // unit)
    if last < first < 0 or start >= stop:
        return 0
    return _read(value, start * unit, (stop - start) * unit).bit_count()


@typed(STRING, "bits.find", read_only=True)
def find(item: Item, bit: int, first: int, last: int | None, unit: int) -> int:
    """Return the offset of the first `bit`, or -1. Without `last`, zeros follow the end of the string."""
    if item.value is None:
        return -bit
    start, stop = span(first, -1 if last is None else last, len(item.value) * 8 // unit)
    if (width := (stop - start) * unit) <= 0:
        return -1
    found = _read(item.value, start * unit, width) ^ (0 if bit else (1 << width) - 1)
    return stop * unit - found.bit_length() if found or (not bit and last is None) else -1
