"""Takes in the rows of a received snapshot, in a worker, beside all that the host does meanwhile.

Few rows are written as all others are, in small steps. Many are written as files, which RocksDB takes over
whole: they would fill its memory. But whoever finishes or hands over such a file keeps Python's global lock
until the disk has synced it, and the host's thread stands still. Where copies move, dozens of small groups
come in a second, and each would cost all others some milliseconds.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import chain, groupby
from typing import Final

from multiraft.ranges.state.bulk import index_rows
from multiraft.ranges.state.rocks import Database
from multiraft.ranges.state.rows import Block, Space
from multiraft.ranges.state.stream import rows_of

WRITTEN_BYTES: Final = 1 << 20
"""More rows than this go into files."""
FILE_BYTES: Final = 64 << 20
"""Rows in one file."""
PREFIX: Final = "received-"
"""What the names of these files begin with, while they are written."""


class Receiver:
    """Of one snapshot.

    Attributes:
        items: How many it has taken in.
        is_large: Some rows went into files.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self.items, self.is_large = 0, False

    def take_in(self, space: Space, blocks: Iterator[Block]) -> None:
        """Write blocks into a new space. They are on disk after the next `flush`, if not before.

        The space is already marked as deleted, so this may stop anywhere.

        Raises: What `blocks` does.
        """
        database, path = self._database, os.path.join(self._database.path, f"{PREFIX}{space.number}")
        marked = database.written
        # A file of two tables would overlap the index rows in memory, and RocksDB would flush those first.
        for table, some in groupby(blocks, lambda block: block[0][0][:1]):
            if table in b"hx":
                continue
            placed = self._place(space, some, are_items=table == b"k")
            while first := [*_up_to(placed, WRITTEN_BYTES)]:
                if sum(map(_size, first)) < WRITTEN_BYTES:
                    for rows, values in first:
                        database.write(dict(zip(rows, values, strict=True)))
                    continue
                # A file is durable at once, so the mark must be, or a power cut would leak the space.
                database.flush(marked)
                database.ingest(rows_of(_up_to(chain(first, placed), FILE_BYTES)), path)
                self.is_large = True

    def _place(self, space: Space, blocks: Iterator[Block], *, are_items: bool) -> Iterator[Block]:
        for rows, values in blocks:
            if are_items:
                skip = rows[0] == b"k"  # the bootstrap record
                # The sender would have to pick the index rows from those of other ranges.
                self._database.write(dict.fromkeys(index_rows(space, rows[skip:], values[skip:]), b""))
                self.items += len(rows) - skip
            yield [*map(space.start.__add__, rows)], values


def _size(block: Block) -> int:
    return sum(map(len, chain(*block)))


def _up_to(blocks: Iterator[Block], size: int) -> Iterator[Block]:
    while size > 0 and (block := next(blocks, None)) is not None:
        size -= _size(block)
        yield block
