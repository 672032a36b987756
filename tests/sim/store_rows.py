"""Row storage in memory, with the crash behaviour of RocksDB when its write-ahead log is off."""


class MemoryRows:
    """One open handle. A crash keeps all flushed batches and some prefix of the others."""

    path = "/data/kv"

    def __init__(self, durable=()):
        self._durable = dict(durable)
        self._rows = dict(durable)
        self._unflushed = []
        self.get = self._rows.get
        self.written = 0

    def write(self, rows):
        _apply(self._rows, rows)
        self._unflushed.append(dict(rows))
        self.written += 1

    def replace(self, start, end, rows):
        self.write({row: None for row, _ in self.iterate(start, end)} | dict(rows))

    def flush(self, writes=None):
        """Persist no more than was asked for, so that a caller who asks for too little is caught."""
        keep = 0 if writes is None else self.written - writes
        while len(self._unflushed) > keep:
            _apply(self._durable, self._unflushed.pop(0))

    def ingest(self, rows, _path):
        """Ingested files are durable at once, ahead of earlier writes."""
        rows = dict(rows)
        self._rows.update(rows)
        self._durable.update(rows)

    def iterate(self, start, end, *_, reverse=False, **__):
        return iter(sorted((row for row in self._rows.items() if start <= row[0] < end), reverse=reverse))

    def view(self, *_):
        return MemoryRows(self._rows)

    def first(self, start, end, count):
        return list(self.iterate(start, end))[:count]

    def files_between(self, _start, _end):
        return []

    def can_merge(self, _size):
        return True

    def compact(self, _start, _end):
        """There are no files."""

    def compact_deleted(self, *_):
        """Deleted rows leave no tombstones."""

    def watch_room(self):
        """Memory does not fill up."""


class RowDisk:
    """The rows of a host, across its restarts."""

    def __init__(self, random):
        self._random = random
        self.rows = MemoryRows()
        self.batches_lost = 0

    def crash(self, _):
        """A kill loses as much as a power cut. Late writes of the dead process go to its old handle."""
        unflushed = len(self.rows._unflushed)
        lost = self._random.choice((unflushed, self._random.randint(0, unflushed)))
        self.batches_lost += lost
        self.rows.flush(self.rows.written - lost)
        self.rows = MemoryRows(self.rows._durable)


def _apply(rows, batch):
    for row, value in batch.items():
        if value is None:
            rows.pop(row, None)
        else:
            rows[row] = value
