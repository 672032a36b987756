"""Reads a backup together with its bases, as one sorted map of rows. All of it blocks."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import closing
from heapq import merge
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import attrs
import cbor2

from multiraft.backup import Manifest, SavedRange, read_chain, write_manifest
from multiraft.database_errors import BackupFailed
from multiraft.engine.host.saved import RangeFile, saved_chunks
from multiraft.ranges.backup.pages import BaseMarks, Segment, tables
from multiraft.ranges.machine.receipts import HORIZONS, HORIZONS_SLOT
from multiraft.ranges.state.rows import NUMBER, PENDING
from multiraft.ranges.state.stream import (
    Standing,
    decode_block,
    encode_block,
    in_blocks,
    interleaved,
    stream_end,
    stream_header,
)

INCREMENT_MAGIC: Final = b"multiraft inc 1\n"
INDEX_MIN: Final = 2
"""Below this, a group is taken to be empty and new replicas get no snapshot."""

Change = tuple[bytes, bytes | None]
"""A row and its value. None deletes it."""


class RangeWriter:
    """Writes the file of one range. Each chunk after the header is a block of rows of one table.

    A full backup's file is an ordinary snapshot. Its log index is the range's mark, so that versions keep
    growing after a restore.
    """

    def __init__(self, path: Path, saved: SavedRange, *, incremental: bool) -> None:
        standing = Standing(max(saved.mark, INDEX_MIN), saved.time, saved.mixed)
        self._saved, self._rows = saved, 0
        self._file = RangeFile(path, saved, standing.applied)
        self._file.write(INCREMENT_MAGIC if incremental else stream_header(standing, receipts=True))

    def add_block(self, block: bytes, rows: int) -> None:
        if rows:
            self._file.write(block)
            self._rows += rows

    def add(self, changes: Iterable[Change]) -> None:
        for rows, values in in_blocks(changes, 0):
            self.add_block(encode_block(interleaved(rows, values)), len(rows))

    def close(self) -> None:
        self._file.close()

    def finish(self) -> SavedRange:
        horizons = cbor2.dumps((HORIZONS, b"", self._saved.uuid_horizon))
        self.add([(PENDING + NUMBER.pack(HORIZONS_SLOT), horizons)])
        self._file.write(stream_end(self._rows))
        return self._file.finish()


class _Layer:
    """One backup of a chain. Opening it verifies its files, and notes where each block is."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        self._blocks: list[tuple[bytes, bytes, Path, int, int]] = []
        for saved in manifest.ranges:
            path = manifest.file(folder, saved)
            for offset, chunk in islice(saved_chunks(path, saved), 1, None):
                if flat := decode_block(chunk):
                    self._blocks.append((flat[0], flat[-2], path, offset, len(chunk)))
        self._blocks.sort(key=itemgetter(0))

    def changes(self, start: bytes, end: bytes) -> Iterator[Change]:
        blocks = self._blocks
        first, last = (
            bisect_left(blocks, start, key=itemgetter(1)),
            bisect_left(blocks, end, key=itemgetter(0)),
        )
        for _, _, path, offset, size in blocks[first:last]:
            with path.open("rb") as file:
                file.seek(offset)
                flat = decode_block(file.read(size))
            rows = flat[::2]
            wanted = slice(bisect_left(rows, start), bisect_left(rows, end))
            yield from zip(rows[wanted], flat[1::2][wanted], strict=True)


class Chain:
    """Raises: ConfigError, naming the file or base that is missing or damaged."""

    def __init__(self, folder: Path) -> None:
        links = read_chain(folder)
        self.folder, self.manifest = links[0]
        self._layers = [_Layer(*link) for link in links]
        self._starts = [each.start for each in self.manifest.ranges]

    def marks(self, saved: SavedRange) -> BaseMarks:
        """The marks of the ranges that overlap one of a later backup."""
        last = None if saved.end is None else bisect_left(self._starts, saved.end)
        wanted = slice(bisect_right(self._starts, saved.start) - 1, last)
        return BaseMarks(self._starts[wanted], [each.mark for each in self.manifest.ranges[wanted]])

    def rows(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        last = None
        # The merge is stable, so the newest layer's row comes first.
        for row, value in merge(*(each.changes(start, end) for each in self._layers), key=itemgetter(0)):
            if row != last and value is not None:
                yield row, value
            last = row

    def difference(self, segment: Segment) -> Iterator[Change]:
        """What turns the rows of this backup into those of a later one. Raises: BackupFailed."""
        flat, rows = decode_block(segment.block), self.rows(segment.start, segment.end)
        end: Any = segment.end, None
        old_row, old_value = next(rows, end)
        for row, value in zip(flat[::2], flat[1::2], strict=True):
            while old_row < row:
                yield old_row, None
                old_row, old_value = next(rows, end)
            before = None
            if old_row == row:
                before, (old_row, old_value) = old_value, next(rows, end)
            if type(value) is int:
                if before is None or crc32(before) != value:
                    raise BackupFailed(
                        f"{self.folder} is not an earlier state of this database: it is of another cluster, "
                        "or from before a restore or forced recovery. Take a full backup"
                    )
            elif value != before:
                yield row, value
        if old_row < segment.end:
            yield old_row, None
            yield from ((row, None) for row, _ in rows)

    def write_full(self, folder: Path) -> None:
        """Write the same state as a full backup, into an empty directory."""
        full, ranges = attrs.evolve(self.manifest, base=None, base_id=None), []
        for saved in full.ranges:
            with closing(RangeWriter(full.file(folder, saved), saved, incremental=False)) as writer:
                for start, end in tables(saved.keys):
                    writer.add(self.rows(start, end))
                ranges.append(writer.finish())
        write_manifest(folder, attrs.evolve(full, ranges=ranges))
