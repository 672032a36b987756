"""Encodes replies in RESP2 and RESP3. No I/O."""

from __future__ import annotations

from io import BytesIO
from typing import Any, Final

from multiraft.kv.redis.commands.reply import Members, NullArray, Pairs, Push, float_text
from multiraft.kv.redis.limits import REPLY_BYTES_MAX
from multiraft.ranges import Refused

OK: Final = b"+OK\r\n"
_RESP3_TYPES: Final[dict[type, bytes]] = {dict: b"%", Members: b"~", Push: b">"}

COPY_BYTES_MAX: Final = 1024
"""Longer values are copied only once."""


class Text(str):
    """A reply that is text and may have more than a line; RESP3 tells it from a value."""

    __slots__ = ()


class Raw(bytes):
    """A reply that is already encoded."""

    __slots__ = ()


class ReplyTooLarge(Exception):
    """The encoded reply would exceed `REPLY_BYTES_MAX`."""

    def __str__(self) -> str:
        return f"the reply exceeds {REPLY_BYTES_MAX >> 20} MiB; request fewer values at once"


def reply_bytes(value: object) -> int:
    """The total length of the strings in a reply."""
    if isinstance(value, (bytes, str)):
        return len(value)
    if isinstance(value, dict):
        value = [*value, *value.values()]
    return sum(map(reply_bytes, value)) if isinstance(value, (list, tuple)) else 0


def error(text: str) -> bytes:
    """The first word is the kind of error. A line, whatever the text says."""
    return b"-" + " ".join(text[:1024].split()).encode() + b"\r\n"


def encode(value: object, resp3: bool) -> bytes:
    """A reply as bytes: text is a status, bytes a value. Raises: ReplyTooLarge."""
    if type(value) is int:
        return b":%d\r\n" % value
    _write(value, resp3, out := BytesIO())  # joining parts would take 150 bytes for each element
    if out.tell() > REPLY_BYTES_MAX:
        raise ReplyTooLarge
    return out.getvalue()


def _write(value: object, resp3: bool, out: BytesIO) -> None:
    match value:
        case Raw():
            out.write(value)
        case bytes() if len(value) > COPY_BYTES_MAX:
            out.writelines((b"$%d\r\n" % len(value), value, b"\r\n"))
        case bytes():
            out.write(b"$%d\r\n%b\r\n" % (len(value), value))
        case int():
            out.write(b":%d\r\n" % value)
        case None:
            out.write(b"_\r\n" if resp3 else b"$-1\r\n")
        case Refused():
            out.write(error(value.reason))
        case Text():
            encoded = value.encode()
            head = b"=%d\r\ntxt:" % (len(encoded) + 4) if resp3 else b"$%d\r\n" % len(encoded)
            out.write(head + encoded + b"\r\n")
        case str():
            out.write(b"+%b\r\n" % value.encode())
        case float():
            text = float_text(value)
            out.write(b",%b\r\n" % text if resp3 else b"$%d\r\n%b\r\n" % (len(text), text))
        case NullArray():
            out.write(b"_\r\n" if resp3 else b"*-1\r\n")
        case _:
            _write_aggregate(value, resp3, out)


def _write_aggregate(value: Any, resp3: bool, out: BytesIO) -> None:
    kind, count = type(value), len(value)
    if kind is dict or (kind is Pairs and not resp3):
        value = [each for pair in (value.items() if kind is dict else value) for each in pair]
    out.write(b"%b%d\r\n" % ((_RESP3_TYPES.get(kind, b"*"), count) if resp3 else (b"*", len(value))))
    for each in value:
        _write(each, resp3, out)
        if out.tell() > REPLY_BYTES_MAX:
            raise ReplyTooLarge
