"""Encodes replies in RESP2 and RESP3. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from multiraft.kv.commands import Refused
from multiraft.kv.redis.limits import REPLY_BYTES_MAX

OK: Final = b"+OK\r\n"

COPY_BYTES_MAX: Final = 1024
"""Longer values are copied only once, when the whole reply is known to fit."""


class Text(str):
    """A reply that is text and may have more than a line; RESP3 tells it from a value."""

    __slots__ = ()


class Raw(bytes):
    """A reply that is already encoded."""

    __slots__ = ()


class ReplyTooLarge(Exception):
    """The encoded reply would exceed `REPLY_BYTES_MAX`."""


def error(text: str) -> bytes:
    """The first word is the kind of error. A line, whatever the text says."""
    return b"-" + " ".join(text[:1024].split()).encode() + b"\r\n"


def encode(value: object, resp3: bool) -> bytes:
    """A reply as bytes: text is a status, bytes a value. Raises: ReplyTooLarge."""
    parts: list[bytes] = []
    _write(value, resp3, parts)
    if len(parts) > 1 and sum(map(len, parts)) > REPLY_BYTES_MAX:
        raise ReplyTooLarge(f"the reply exceeds {REPLY_BYTES_MAX >> 20} MiB; request fewer values at once")
    return b"".join(parts)


def _write(value: object, resp3: bool, parts: list[bytes]) -> None:
    match value:
        case Raw():
            parts.append(value)
        case bytes() if len(value) > COPY_BYTES_MAX:
            parts += (b"$%d\r\n" % len(value), value, b"\r\n")
        case bytes():
            parts.append(b"$%d\r\n%b\r\n" % (len(value), value))
        case int():
            parts.append(b":%d\r\n" % value)
        case None:
            parts.append(b"_\r\n" if resp3 else b"$-1\r\n")
        case Refused():
            parts.append(error(value.reason))
        case Text():
            encoded = value.encode()
            head = b"=%d\r\ntxt:" % (len(encoded) + 4) if resp3 else b"$%d\r\n" % len(encoded)
            parts.append(head + encoded + b"\r\n")
        case str():
            parts.append(b"+%b\r\n" % value.encode())
        case Mapping():
            parts.append(b"%%%d\r\n" % len(value) if resp3 else b"*%d\r\n" % (2 * len(value)))
            for each, its in value.items():
                _write(each, resp3, parts)
                _write(its, resp3, parts)
        case Sequence():
            parts.append(b"*%d\r\n" % len(value))
            for each in value:
                _write(each, resp3, parts)
        case _:
            raise TypeError(f"{type(value).__name__} is no reply")


def null_array(resp3: bool) -> bytes:
    return b"_\r\n" if resp3 else b"*-1\r\n"
