"""Converts the key-value store's state from format 1 (SQLite) to format 2 (RocksDB), and its snapshots."""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Final
from zlib import crc32

import cbor2

from multiraft.errors import SnapshotInvalid, StorageFailed, StorageFull
from multiraft.runtime.rocksdb import require_rocksdb

OLD_MAGIC: Final = b"multiraft kv 1\r\n"
KEY_HEAD: Final = struct.pack(">BQ", 0, 1)
"""A string with version 1, an index that no write has.

WATCH compares key versions on every replica, so they must agree. SQLite kept none, and replicas are converted
at different applied indexes. Converted rows and converted log entries therefore all use this version."""

_FORMAT: Final = b"multiraft kv 2"
_NUMBER: Final = struct.Struct(">Q")
_LENGTH: Final = struct.Struct(">I")
_APPLIED: Final = struct.Struct(">Q9x")
"""The applied index; the group's time and flags are zero."""
_HOST_SPACE: Final = bytes(8)
_BLOCK_BYTES: Final = 256 << 10
_ROW_OVERHEAD_BYTES: Final = 64

Row = tuple[bytes, bytes]


def _key_row(key: bytes, value: bytes) -> Row:
    # The empty key holds the fingerprint of the range boundaries. It has no head and no scan row.
    return b"k" + key, KEY_HEAD + value if key else value


def _scan_row(key: bytes) -> bytes:
    return b"h" + _LENGTH.pack(crc32(key)) + key


@contextmanager
def _sqlite(path: str) -> Iterator[sqlite3.Connection]:
    """Open a database; a temporary one if `path` is empty. Maps the errors of SQLite and RocksDB."""
    try:
        with closing(sqlite3.connect(path, check_same_thread=False)) as connection:
            yield connection
    except Exception as error:
        if not isinstance(error, sqlite3.Error) and type(error) is not Exception:  # RocksDB's are bare
            raise
        if isinstance(error, sqlite3.Error):
            full = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
        else:
            full = "No space left" in str(error) or "quota exceeded" in str(error)
        kind = StorageFull if full else StorageFailed
        raise kind(f"cannot convert {path or 'a snapshot'}: {error}") from error


def is_store_database(path: str) -> bool:
    """Tell the store's file from an application's own file of the same name."""
    with _sqlite(path) as source:
        names = {name for (name,) in source.execute("SELECT name FROM sqlite_master")}
    return names >= {"kv", "applied", "synced", "change"}


def database_bytes(path: str) -> int:
    """Return an upper bound for the size of the converted database."""
    with _sqlite(path) as source:
        query = "SELECT total(2 * length(key) + length(value) + ?) FROM kv"
        return int(source.execute(query, [_ROW_OVERHEAD_BYTES]).fetchone()[0])


def convert_database(path: str, target: str) -> None:
    """Copy the SQLite file to a new RocksDB directory, whose contents are durable on return."""
    require_rocksdb()
    # Imported here: applications with their own state machines never load RocksDB.
    from rocksdict import BlockBasedOptions, DBCompressionType, Options, Rdict, WriteOptions

    options, table, unlogged = Options(raw_mode=True), BlockBasedOptions(), WriteOptions()
    table.set_bloom_filter(10, False)
    options.set_block_based_table_factory(table)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_disable_auto_compactions(True)  # they would need disk space that was not checked for
    unlogged.disable_wal = True  # type: ignore[assignment, method-assign]  # the stubs declare a method
    with _sqlite(path) as source, closing(Rdict(target, options)) as database:
        database.set_write_options(unlogged)
        for row, value in _database_rows(source):
            database[row] = value
        database.flush()


def _database_rows(source: sqlite3.Connection) -> Iterator[Row]:
    groups = source.execute("SELECT grp, idx FROM applied ORDER BY grp").fetchall()
    yield _HOST_SPACE + b"f", _FORMAT
    yield _HOST_SPACE + b"s", _NUMBER.pack(len(groups))
    for number, (group, applied) in enumerate(groups, 1):
        yield _HOST_SPACE + b"a" + _NUMBER.pack(group), _APPLIED.pack(applied)
        yield _HOST_SPACE + b"p" + _NUMBER.pack(group), _NUMBER.pack(number)
    for number, (group, _) in enumerate(groups, 1):
        space = _NUMBER.pack(number)
        for key, value in source.execute("SELECT key, value FROM kv WHERE grp = ?", [group]):
            row, record = _key_row(key, value)
            yield space + row, record
            if key:
                yield space + _scan_row(key), b""


def stream_bytes(chunks: Iterable[bytes]) -> int:
    """Return an upper bound for the size of a converted snapshot stream."""
    return sum(2 * len(key) + len(value) + _ROW_OVERHEAD_BYTES for key, value in _OldStream(chunks))


def convert_stream(read: Callable[[], Iterable[bytes]]) -> Iterator[bytes]:
    """Convert a snapshot stream in bounded memory. `read` is called twice, once for each kind of row."""
    first = _OldStream(read())
    yield _FORMAT + b"\r\n" + _APPLIED.pack(first.applied)
    block: list[bytes] = []
    rows = size = 0
    for row, value in _stream_rows(first, _OldStream(read())):
        block += row, value
        rows, size = rows + 1, size + len(row) + len(value)
        if size >= _BLOCK_BYTES:
            yield _block(block)
            block, size = [], 0
    if block:
        yield _block(block)
    yield _LENGTH.pack(0) + _NUMBER.pack(rows)


def _stream_rows(first: _OldStream, second: _OldStream) -> Iterator[Row]:
    with _sqlite("") as sorter:  # scan rows are ordered by checksum; SQLite spills the sort to disk
        sorter.execute("CREATE TABLE scan (row BLOB)")
        sorter.executemany("INSERT INTO scan VALUES (?)", ([_scan_row(key)] for key, _ in first if key))
        for (row,) in sorter.execute("SELECT row FROM scan ORDER BY row"):
            yield row, b""
    for key, value in second:
        yield _key_row(key, value)


def _block(flat: list[bytes]) -> bytes:
    encoded = cbor2.dumps(flat)
    return _LENGTH.pack(len(encoded)) + encoded


class _OldStream:
    """Reads format 1: magic, applied index, blocks of keys and values, a zero length, the row count."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._buffer = bytearray()
        self._take(len(OLD_MAGIC))
        self.applied: int = _NUMBER.unpack(self._take(_NUMBER.size))[0]

    def __iter__(self) -> Iterator[Row]:
        rows = 0
        while length := _LENGTH.unpack(self._take(_LENGTH.size))[0]:
            flat = cbor2.loads(self._take(length))
            rows += len(flat) // 2
            yield from zip(flat[::2], flat[1::2], strict=True)
        # Reading past the last chunk makes the file's reader verify its digest.
        if self._take(_NUMBER.size) != _NUMBER.pack(rows) or any(self._chunks):
            raise SnapshotInvalid("the snapshot has the wrong number of rows")

    def _take(self, count: int) -> bytes:
        while len(self._buffer) < count:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise SnapshotInvalid("the snapshot ends too early")
            self._buffer += chunk
        taken = bytes(self._buffer[:count])
        del self._buffer[:count]
        return taken
