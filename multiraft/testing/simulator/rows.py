"""Row storage in memory, with the crash behaviour of RocksDB when its write-ahead log is off."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from random import Random

from multiraft.ranges.state.rows import Block, Row
from multiraft.ranges.state.stream import in_blocks

Batch = Mapping[bytes, bytes | None]


class MemoryRows:
    """One open handle. A crash keeps all flushed batches and some prefix of the others."""

    path = "/data/kv"

    def __init__(self, durable: Mapping[bytes, bytes] | None = None) -> None:
        self._durable = dict(durable or {})
        self._rows = dict(self._durable)
        self._unflushed: list[Batch] = []
        self.get = self._rows.get
        self.written = 0

    def write(self, rows: Batch) -> None:
        _apply(self._rows, rows)
        self._unflushed.append(dict(rows))
        self.written += 1

    def replace(self, start: bytes, end: bytes, rows: Batch) -> None:
        self.write({row: None for row, _ in self.iterate(start, end)} | dict(rows))

    def flush(self, writes: int | None = None) -> None:
        """Persist no more than was asked for, so that a caller who asks for too little is caught."""
        keep = 0 if writes is None else self.written - writes
        while len(self._unflushed) > keep:
            _apply(self._durable, self._unflushed.pop(0))

    def ingest(self, rows: Iterable[Row], _path: str) -> None:
        """Ingested files are durable at once, ahead of earlier writes."""
        rows = list(rows)
        self._rows.update(rows)
        self._durable.update(rows)

    def iterate(self, start: bytes, end: bytes, *_: int, reverse: bool = False, **__: int) -> Iterator[Row]:
        return iter(sorted((row for row in self._rows.items() if start <= row[0] < end), reverse=reverse))

    def blocks(self, start: bytes, end: bytes) -> Iterator[Block]:
        return in_blocks(self.iterate(start, end))

    def count(self, start: bytes, end: bytes) -> Iterator[int]:
        return (1 for _ in self.iterate(start, end))

    def view(self, *_: object) -> MemoryRows:
        return MemoryRows(self._rows)

    def first(self, start: bytes, end: bytes, count: int) -> list[Row]:
        return list(self.iterate(start, end))[:count]

    def live_bytes(self, start: bytes, end: bytes, _limit: int) -> int:
        return sum(len(row) + len(value) for row, value in self.iterate(start, end))

    def compact_deleted(self) -> None:
        """Deleted rows leave no tombstones."""

    def watch_room(self) -> bool:
        """Memory does not fill up."""
        return False


class RowDisk:
    """The rows of a host, across its restarts."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.rows = MemoryRows()
        self.batches_lost = 0

    def crash(self, _: object) -> None:
        """A kill loses as much as a power cut. Late writes of the dead process go to its old handle."""
        unflushed = len(self.rows._unflushed)
        lost = self._random.choice((unflushed, self._random.randint(0, unflushed)))
        self.batches_lost += lost
        self.rows.flush(self.rows.written - lost)
        self.rows = MemoryRows(self.rows._durable)


def _apply(rows: dict[bytes, bytes], batch: Batch) -> None:
    for row, value in batch.items():
        if value is None:
            rows.pop(row, None)
        else:
            rows[row] = value
