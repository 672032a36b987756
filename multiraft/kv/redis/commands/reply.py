"""Replies whose encoding differs between RESP2 and RESP3.

Any other reply is bytes (a bulk string), str (a status), int, None (nil), `Refused` (an error), a dict (a
map), or a list or tuple of replies. A float is a double in RESP3 and a bulk string in RESP2.
"""

from __future__ import annotations

from typing import Any, Final

Reply = object


class NullArray:
    """Nil, which RESP2 writes as an array of length -1."""


NULL_ARRAY: Final = NullArray()


class Members(list[bytes]):
    """A set in RESP3, and an array in RESP2."""


class Pairs(list[Any]):
    """An array of two-element arrays in RESP3, and one flat array in RESP2."""


class Push(list[Any]):
    """Out-of-band data in RESP3, and an array in RESP2."""


def float_text(value: float) -> bytes:
    return b"%.17g" % value
