"""Tuples as keys that sort like the tuples, in FoundationDB's encoding.

Elements of different types sort by type: None, bytes, str, tuple, int, float, bool, UUID.
"""

from __future__ import annotations

import struct
from typing import Any, Final
from uuid import UUID

__all__ = ["pack", "span", "unpack"]

_NONE, _BYTES, _TEXT, _NESTED = 0x00, 0x01, 0x02, 0x05
_ZERO, _FLOAT, _DOUBLE, _FALSE, _TRUE, _UUID = 0x14, 0x20, 0x21, 0x26, 0x27, 0x30
_LONG: Final = 9
"""An integer's code is `_ZERO` plus or minus its length. From this length on, a byte has the length."""
_ESCAPED_NULL: Final = b"\0\xff"


def pack(elements: tuple[Any, ...]) -> bytes:
    """Encode a tuple of None, bytes, str, int, float, bool, UUID and such tuples."""
    if not isinstance(elements, tuple):
        raise TypeError(f"expected a tuple, such as ('order',), not {type(elements).__name__}")
    return b"".join(map(_encode, elements))


def unpack(key: bytes) -> tuple[Any, ...]:
    """Decode what `pack` made. Raises: ValueError if the key is not a packed tuple."""
    if not isinstance(key, bytes):
        raise TypeError(f"a key must be bytes, not {type(key).__name__}")
    elements, at = [], 0
    try:
        while at < len(key):
            element, at = _decode(key, at)
            elements.append(element)
    except (ValueError, IndexError, RecursionError):
        raise ValueError(f"{key!r:.100} is not a packed tuple: bad element at byte {at}") from None
    return tuple(elements)


def span(prefix: tuple[Any, ...] = ()) -> tuple[bytes, bytes]:
    """Return `start` and `end` of all longer tuples that begin with `prefix`."""
    key = pack(prefix)
    return key + b"\0", key + b"\xff"


def _encode(element: object) -> bytes:
    if isinstance(element, str):
        return b"%c%b\0" % (_TEXT, element.encode().replace(b"\0", _ESCAPED_NULL))
    if isinstance(element, bool):
        return b"%c" % (_TRUE if element else _FALSE)
    if isinstance(element, int):
        return _encode_integer(element)
    if isinstance(element, bytes):
        return b"%c%b\0" % (_BYTES, element.replace(b"\0", _ESCAPED_NULL))
    if element is None:
        return b"%c" % _NONE
    if isinstance(element, float):
        data = struct.pack(">d", element)
        return b"%c%b" % (_DOUBLE, _flip(data, is_negative=data[0] >= 0x80))
    if isinstance(element, UUID):
        return b"%c%b" % (_UUID, element.bytes)
    if isinstance(element, tuple):
        inner = b"".join(_ESCAPED_NULL if each is None else _encode(each) for each in element)
        return b"%c%b\0" % (_NESTED, inner)
    raise TypeError(
        f"a tuple key holds None, bytes, str, int, float, bool, UUID and tuples, not {type(element).__name__}"
    )


def _encode_integer(number: int) -> bytes:
    size = (number.bit_length() + 7) // 8
    if size > 0xFF:
        raise ValueError("an integer in a tuple key can have at most 255 bytes")
    if number >= 0:
        head = [_ZERO + size] if size < _LONG else [_ZERO + _LONG, size]
    else:
        head = [_ZERO - size] if size < _LONG else [_ZERO - _LONG, size ^ 0xFF]
        number += (1 << 8 * size) - 1
    return bytes(head) + number.to_bytes(size)


def _flip(data: bytes, *, is_negative: bool) -> bytes:
    bits = 8 * len(data)
    return (int.from_bytes(data) ^ ((1 << bits) - 1 if is_negative else 1 << bits - 1)).to_bytes(len(data))


def _decode(key: bytes, at: int) -> tuple[object, int]:
    """Returns an element and the position after it."""
    code, at = key[at], at + 1
    if code in (_BYTES, _TEXT):
        end = key.index(0, at)
        while key.startswith(_ESCAPED_NULL, end):
            end = key.index(0, end + 2)
        data = key[at:end].replace(_ESCAPED_NULL, b"\0")
        return data.decode() if code == _TEXT else data, end + 1
    if (size := abs(code - _ZERO)) <= _LONG:
        if size == _LONG:
            size, at = key[at] if code > _ZERO else key[at] ^ 0xFF, at + 1
        number = int.from_bytes(_take(key, at, size))
        return number if code >= _ZERO else number + 1 - (1 << 8 * size), at + size
    if code in (_NONE, _FALSE, _TRUE):
        return None if code == _NONE else code == _TRUE, at
    if code in (_FLOAT, _DOUBLE):
        form = ">f" if code == _FLOAT else ">d"
        data = _take(key, at, struct.calcsize(form))
        return struct.unpack(form, _flip(data, is_negative=data[0] < 0x80))[0], at + len(data)
    if code == _UUID:
        return UUID(bytes=_take(key, at, 16)), at + 16
    if code != _NESTED:
        raise ValueError(code)
    elements = []
    while key[at] or key.startswith(_ESCAPED_NULL, at):
        element, at = _decode(key, at) if key[at] else (None, at + 2)
        elements.append(element)
    return tuple(elements), at + 1


def _take(key: bytes, at: int, size: int) -> bytes:
    if at + size > len(key):
        raise IndexError(at)
    return key[at : at + size]
