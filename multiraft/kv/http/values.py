"""Stored values on their way to an HTTP client, within the memory budget."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator, Sequence
from io import BytesIO
from typing import Any, Final

import cbor2
from quart import Response
from quart.wrappers.response import ResponseBody

from multiraft.admin.memory import Pool, Reservation
from multiraft.kv.http.bodies import JSON, Format
from multiraft.kv.reads import read_within
from multiraft.kv.types import strings
from multiraft.ranges import Database, Refused

CHUNK_BYTES: Final = 3 << 16
"""A multiple of 3, so that base64 needs no padding between chunks."""
FRAMING_BYTES: Final = 16
_BYTES, _ARRAY = 2, 4
"""Major types of CBOR."""


async def read_value(db: Database, key: bytes, pool: Pool, space: Reservation) -> bytes | Refused | None:
    """Read a string, with space reserved for it."""
    results = await read_within(db, [(strings.get, key)], pool, space, _value_bytes)
    value: bytes | Refused | None = results[0]
    return value


def _value_bytes(results: Sequence[Any]) -> int:
    return len(results[0]) if type(results[0]) is bytes else 0


def reply_bytes_max(size: int, count: int, form: Format) -> int:
    """An upper bound for `values_reply` of `count` values with `size` bytes in all."""
    return (size * 4 // 3 if form.content_type == JSON else size) + FRAMING_BYTES * (count + 1)


def values_reply(values: list[bytes | None], form: Format) -> Response:
    """`{"values": [...]}`, encoded as the client reads it. Each value is freed once it has been sent."""
    is_json = form.content_type == JSON
    parts = [b'{"values": [' if is_json else b"\xa1\x66values" + _head(_ARRAY, len(values))]
    for at, value in enumerate(values):
        if is_json:
            parts[-1] += (b", " if at else b"") + (b"null" if value is None else b'"')
        else:
            parts[-1] += b"\xf6" if value is None else _head(_BYTES, len(value))
        parts += (value or b"", b'"' if is_json and value is not None else b"")
    parts[-1] += b"]}" if is_json else b""
    reply = Response(content_type=form.content_type)
    reply.content_length = sum(
        (len(part) + 2) // 3 * 4 if is_json and at % 2 else len(part) for at, part in enumerate(parts)
    )
    reply.response = _Body(parts, is_json=is_json)
    return reply


def _head(major_type: int, length: int) -> bytes:
    cbor2.CBOREncoder(stream := BytesIO()).encode_length(major_type, length)
    return stream.getvalue()


def _chunks(parts: list[bytes], *, is_json: bool) -> Iterator[bytes]:
    chunk = bytearray()
    for at, part in enumerate(parts):
        parts[at] = b""
        for start in range(0, len(part), CHUNK_BYTES):
            piece = part[start : start + CHUNK_BYTES]
            chunk += b64encode(piece) if is_json and at % 2 else piece
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    yield bytes(chunk)


class _Body(ResponseBody):
    """`parts` has framing and values in turn."""

    def __init__(self, parts: list[bytes], *, is_json: bool) -> None:
        self._chunks = _chunks(parts, is_json=is_json)

    async def __aenter__(self) -> _Body:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._chunks = iter(())

    def __aiter__(self) -> _Body:
        return self

    async def __anext__(self) -> bytes:
        if chunk := next(self._chunks, b""):
            return chunk
        raise StopAsyncIteration
