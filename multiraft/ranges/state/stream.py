"""A group's rows as a stream of bytes: what snapshot files hold and followers are sent.

    magic, 16 bytes            b"multiraft kv 2\\r\\n"; with 3 the standing has 8 more bytes
    standing, 17 bytes         applied index, the group's time, whether it is mixed (rows.py)
      or 25                    and by how much it is ahead of its log
    blocks                     4 bytes of length, then a CBOR list: row, value, row, value, ...
    end                        4 zero bytes, then 8 bytes: how many rows there were

Rows are those of the group, without the 8 bytes that name it, in their order, so the
receiver need not sort them. A block holds about BLOCK_BYTES, so both ends need memory for a block and not
for the state. Chunks may be cut and joined on the way: readers trust lengths only. The group's id is not in
it: a snapshot can be restored as another group. Damage on disk or on the wire is found by whoever carries
the stream; the end marker tells a short one.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs
import cbor2

from multiraft import cbor
from multiraft.errors import LaterVersion, SnapshotInvalid
from multiraft.ranges.state.rows import NUMBER, STANDING, Row, Space
from multiraft.types import Index

MAGIC: Final = b"multiraft kv 2\r\n"
MAGIC_AHEAD: Final = b"multiraft kv 3\r\n"
MAGIC_RECEIPTS: Final = b"multiraft kv 4\r\n"
"""Of databases: like 3, with the rows of format 6."""
BLOCK_BYTES: Final = 256 * 1024
BLOCK_ROWS: Final = 1024
_LENGTH: Final = struct.Struct(">I")


@attrs.frozen
class Standing:
    """Where a group stands, beside its rows."""

    applied: Index = 0
    time: int = 0
    mixed: bool = False
    ahead: int = 0
    """By how much its marks are ahead of its log (rows.py)."""

    @classmethod
    def decode(cls, row: bytes) -> Standing:
        """What `encode` made."""
        applied, time, mixed = STANDING.unpack_from(row)
        ahead = NUMBER.unpack_from(row, STANDING.size)[0] if len(row) > STANDING.size else 0
        return cls(applied, time, mixed, ahead)

    def encode(self) -> bytes:
        return pack_standing(self.applied, self.time, self.mixed, self.ahead)


def pack_standing(applied: Index, time: int, mixed: bool, ahead: int) -> bytes:
    """As `Standing.encode`, without an object for each entry."""
    return STANDING.pack(applied, time, mixed) + (NUMBER.pack(ahead) if ahead else b"")


def write_stream(standing: Standing, rows: Iterator[Row], *, receipts: bool = False) -> Iterator[bytes]:
    """`rows`: of a group, all of them, in the order of one space's."""
    yield stream_header(standing, receipts=receipts)
    total = 0
    flat: list[bytes] = []
    size = 0
    for row, value in rows:
        flat += (row[NUMBER.size :], value)
        size += len(row) + len(value)
        if size >= BLOCK_BYTES or len(flat) >= 2 * BLOCK_ROWS:
            total += len(flat) // 2
            yield encode_block(flat)
            flat, size = [], 0
    if flat:
        total += len(flat) // 2
        yield encode_block(flat)
    yield stream_end(total)


def stream_header(standing: Standing, *, receipts: bool) -> bytes:
    if receipts:
        return MAGIC_RECEIPTS + standing.encode().ljust(STANDING.size + NUMBER.size, b"\0")
    return (MAGIC_AHEAD if standing.ahead else MAGIC) + standing.encode()


def stream_end(rows: int) -> bytes:
    return _LENGTH.pack(0) + NUMBER.pack(rows)


def decode_block(block: bytes) -> Any:
    """The list in a block. It is empty for the end of a stream."""
    (length,) = _LENGTH.unpack_from(block)
    return cbor.loads(block[_LENGTH.size :], items_max=length) if length else []


def encode_block(flat: Sequence[object]) -> bytes:
    encoded = cbor2.dumps(flat)
    return _LENGTH.pack(len(encoded)) + encoded


def read_stream(chunks: Iterable[bytes], *, receipts: bool = False) -> tuple[Standing, Iterator[Row]]:
    """The standing of a stream, and its rows. `receipts`: the caller can read a database's.

    Raises:
        SnapshotInvalid: Here or from the iterator: it is no such stream, or it ends too early.
    """
    source = _Source(chunks)
    magic = source.take(len(MAGIC))
    if magic.startswith(MAGIC[:-3]) and magic > (MAGIC_RECEIPTS if receipts else MAGIC_AHEAD):
        raise LaterVersion(f"a snapshot that begins with {magic!r}")
    if magic not in (MAGIC, MAGIC_AHEAD, MAGIC_RECEIPTS):
        raise SnapshotInvalid("not a snapshot of a key-value group")
    size = STANDING.size + (NUMBER.size if magic != MAGIC else 0)
    return Standing.decode(source.take(size)), _read_blocks(source)


def _read_blocks(source: _Source) -> Iterator[Row]:
    rows, last = 0, b""
    while length := _LENGTH.unpack(source.take(_LENGTH.size))[0]:
        try:
            flat = cbor2.loads(source.take(length))
        except cbor2.CBORDecodeError as error:
            raise SnapshotInvalid(f"a block of the snapshot is damaged: {error}") from None
        if type(flat) is not list or len(flat) % 2 or not all(type(each) is bytes for each in flat):
            raise SnapshotInvalid("a block of the snapshot is not a list of rows and values")
        rows += len(flat) // 2
        for row, value in zip(flat[::2], flat[1::2], strict=True):
            if row <= last:
                raise SnapshotInvalid("the rows of the snapshot are not in order")
            last = row
            yield row, value
    (expected,) = NUMBER.unpack(source.take(NUMBER.size))
    if rows != expected:
        raise SnapshotInvalid(f"the snapshot should have {expected} rows and has {rows}")


def pieces_in(space: Space, rows: Iterator[Row], piece_bytes: int) -> Iterator[Iterator[Row]]:
    """The rows in that space, in pieces that are read one after the other."""
    start = space.start
    ahead = next(rows, None)

    def part() -> Iterator[Row]:
        nonlocal ahead
        size = 0
        while ahead is not None and size < piece_bytes:
            row, value = ahead
            yield start + row, value
            size += len(row) + len(value)
            ahead = next(rows, None)

    while ahead is not None:
        yield part()


class _Source:
    """Bytes by count from chunks of any size."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._held = bytearray()

    def take(self, count: int) -> bytes:
        while len(self._held) < count:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise SnapshotInvalid("the snapshot ends too early")
            self._held += chunk
        taken = bytes(self._held[:count])
        del self._held[:count]
        return taken
