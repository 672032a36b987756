"""A framing for snapshots: records that CBOR can encode, each after its length in four bytes."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any, Final

import cbor2

from multiraft.errors import SnapshotInvalid

CHUNK_BYTES: Final = 256 << 10
LENGTH: Final = struct.Struct("<I")


def to_chunks(records: Iterable[object]) -> Iterator[bytes]:
    """Encode records for `StateMachine.snapshot`. They are read later, so capture the state first."""
    chunk = bytearray()
    for record in records:
        data = cbor2.dumps(record)
        chunk += LENGTH.pack(len(data)) + data
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    if chunk:
        yield bytes(chunk)


def from_chunks(chunks: Iterable[bytes]) -> Iterator[Any]:
    """Decode what `to_chunks` made, wherever it was cut, for `StateMachine.restore`. Tuples become lists.

    Raises:
        SnapshotInvalid: The chunks end within a record.
    """
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= LENGTH.size and len(buffer) >= (
            end := LENGTH.size + LENGTH.unpack_from(buffer)[0]
        ):
            yield cbor2.loads(bytes(buffer[LENGTH.size : end]))
            del buffer[:end]
    if buffer:
        raise SnapshotInvalid("the snapshot ends within a record, or was not made by to_chunks")
