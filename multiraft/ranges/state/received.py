"""Takes in the rows of a received snapshot, in a worker, beside all that the host does meanwhile.

Few rows are written as all others are, in small steps. Many are written as files, which RocksDB takes over
whole: they would fill its memory. But whoever finishes or hands over such a file keeps Python's global lock
until the disk has synced it, and the host's thread stands still. Where copies move, dozens of small groups
come in a second, and each would cost all others some milliseconds.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import chain, groupby, islice
from typing import Final

from multiraft.ranges.state.rocks import Database
from multiraft.ranges.state.rows import Row, Space
from multiraft.ranges.state.shares import others
from multiraft.ranges.state.stream import pieces_in

WRITTEN_BYTES: Final = 1 << 20
"""More rows than this go into files."""
WRITTEN_ROWS: Final = 500
"""Rows in one write: half a millisecond, for which the global lock is kept."""
FILE_BYTES: Final = 64 << 20
"""Rows in one file."""
PREFIX: Final = "received-"
"""What the names of these files begin with, while they are written."""


def take_in(database: Database, space: Space, rows: Iterator[Row]) -> bool:
    """Write `rows` into a new space. They are on disk after the next `flush`, if not before.

    It is written already that the space is to be deleted: this may end anywhere. Rows that are written stand
    behind that in RocksDB's memory, and reach the disk with it or after it. Files are there at once, so they
    have to wait until it is on disk.

    Returns: Whether they were so many that they went into files.

    Raises: What `rows` does. Some of them may be written then.
    """
    rows = _indexing(database, space, rows)
    first: list[Row] = []
    size = 0
    for row, value in rows:
        first.append((row, value))
        size += len(row) + len(value)
        if size > WRITTEN_BYTES:
            break
    if size <= WRITTEN_BYTES:
        few = iter(first)
        while part := {space.start + row: value for row, value in islice(few, WRITTEN_ROWS)}:
            database.write(part)
        return False
    database.flush()
    # A file of two tables would overlap the index rows in memory, and RocksDB would flush those first.
    tables = groupby(chain(first, rows), lambda row: row[0][:1])
    for number, piece in enumerate(each for _, some in tables for each in pieces_in(space, some, FILE_BYTES)):
        database.ingest(piece, os.path.join(database.path, f"{PREFIX}{space.number}-{number}"))
    return True


def _indexing(database: Database, space: Space, rows: Iterator[Row]) -> Iterator[Row]:
    """Rebuild the "h" and "x" tables from the items, so that a snapshot need not have them."""
    index: list[bytes] = []
    for row, value in rows:
        table = row[:1]
        if table == b"k" and len(row) > 1:
            index += others(space, space.start + row, value)
            if len(index) >= WRITTEN_ROWS:
                database.write(dict.fromkeys(index, b""))
                index.clear()
        if table not in b"hx":
            yield row, value
    if index:
        database.write(dict.fromkeys(index, b""))
