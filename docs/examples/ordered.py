"""A durable ordered store that splits and merges: `multiraft serve --machines ordered:Store`.

A proposal is the new value of its key, or empty to delete it. Its result is the previous value.
A query is ["get", key], ["count", start, end] or ["items", start, end, limit].

All ranges of a host share one SQLite file. Three ideas keep the work of a call independent of their size:

- A row does not name its range. It is in a *space*, and a range owns a list of *extents*: the keys between
  two bounds in one space. A split or merge only hands extents over.
- Each extent knows its size, and is cut in two when it grows. So sizes add up without a scan, and finding
  the middle of a range reads one extent.
- The file is the range's snapshot. It is streamed only when another replica or a backup needs it.

Spaces and extents differ between replicas, so no result, snapshot or check may show them.
"""

import sqlite3
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import cbor2

from multiraft import Entry, Receipt, StateMachine, from_chunks, to_chunks

SCHEMA = """
PRAGMA page_size = 8192; PRAGMA journal_mode = WAL; PRAGMA journal_size_limit = 67108864;
PRAGMA synchronous = NORMAL;  -- commits need no fsync: until `sync`, the Raft log has their entries
PRAGMA cache_size = -65536; PRAGMA wal_autocheckpoint = 4096; PRAGMA secure_delete = OFF;
CREATE TABLE IF NOT EXISTS items (space, key, value, PRIMARY KEY (space, key));
CREATE TABLE IF NOT EXISTS receipts (space, key, id, expires_ms, data, PRIMARY KEY (space, key, id));
CREATE INDEX IF NOT EXISTS expiry ON receipts (space, expires_ms, key);
CREATE TABLE IF NOT EXISTS ranges (id PRIMARY KEY, applied_index, extents);
CREATE TABLE IF NOT EXISTS spaces AS SELECT 0 AS last;
"""
FORMAT = 1  # of snapshots
EXTENT_BYTES = 4 << 20
ROW_BYTES = 32  # counted for each row beside its key and value
ROW_SIZE = f"{ROW_BYTES} + length(key) + length(value)"


class Extent(NamedTuple):
    space: int
    start: bytes = b""
    end: bytes | None = None
    size: int = 0

    @property
    def where(self) -> str:
        """The SQL condition for its rows."""
        below = "" if self.end is None else f" AND key < x'{self.end.hex()}'"
        return f"space = {self.space} AND key >= x'{self.start.hex()}'{below}"


class Store:
    """Made once for each host. It makes the machines of that host's ranges."""

    def __init__(self, data_dir: Path) -> None:
        self.path = data_dir / "ordered.sqlite3"
        self.db = self.connect()
        if self.one("SELECT name FROM pragma_table_info('items')") not in (None, "space"):
            self.close()
            raise ValueError(f"{self.path} has another layout: serve it with the program that wrote it")
        self.db.executescript(SCHEMA)

    def __call__(self, group: int) -> "Range":
        return Range(self, group)

    def close(self) -> None:
        self.db.close()

    @contextmanager
    def batch(self) -> Iterator[None]:
        """A transaction, which can be nested. The host opens one around the applies of many ranges."""
        self.db.execute("SAVEPOINT batch")
        try:
            yield
        except BaseException:
            self.db.execute("ROLLBACK TO batch")
            raise
        finally:
            self.db.execute("RELEASE batch")

    def connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)

    def sql(self, statement: str, *parameters: object) -> list[Any]:
        return self.db.execute(statement, parameters).fetchall()

    def one(self, statement: str, *parameters: object) -> Any:
        rows = self.sql(statement, *parameters)
        return rows[0][0] if rows else None

    def captured(self, read: Callable[[sqlite3.Connection], Iterable[Any]]) -> Iterator[Any]:
        """What `read` yields for the file as it is now. Another thread iterates it later, or never."""

        def rows() -> Iterator[Any]:
            with closing(self.connect()) as reader:
                reader.executescript("BEGIN; SELECT * FROM spaces")  # its first read fixes what it sees
                yield None
                yield from read(reader)

        next(started := rows())  # from here on, dropping it closes the reader
        return started


class Range(StateMachine):
    blocking = True  # it waits for the disk, so the host calls it in a worker thread
    snapshot_on_demand = True  # `sync` alone lets the host compact its log
    multiraft_hooks = ("find_keyed_receipt",)  # this hook is opt-in

    def __init__(self, store: Store, group: int) -> None:
        self.store, self.sql, self.one, self.group = store, store.sql, store.one, group
        self.load()

    # --- The range's own record. It has the bounds, because `key_range` can be outdated after a restart.

    def load(self) -> None:
        self.applied_index, self.swept_ms = 0, 0
        self.extents: list[Extent] = []
        for index, extents in self.sql("SELECT applied_index, extents FROM ranges WHERE id = ?", self.group):
            self.applied_index, self.extents = index, [Extent(*each) for each in cbor2.loads(extents)]

    @contextmanager
    def changing(self, index: int) -> Iterator[None]:
        """Rows, extents and the applied index change together, or not at all."""
        try:
            with self.store.batch():
                self.extents = self.extents or [self.new_space()]
                yield
                self.sql("REPLACE INTO ranges VALUES (?, ?, ?)", self.group, index, cbor2.dumps(self.extents))
        except Exception:
            self.load()
            raise
        self.applied_index = index

    def new_space(self) -> Extent:
        return Extent(self.one("UPDATE spaces SET last = last + 1 RETURNING last"))

    def place_of(self, key: bytes) -> int:
        return bisect_right(self.extents, key, key=lambda extent: extent.start) - 1

    def spans(self, start: bytes = b"", end: bytes | None = None) -> Iterator[Extent]:
        """The range's keys within these bounds, in order, and in as few extents as possible."""
        for space, neighbours in groupby(self.extents, lambda extent: extent.space):
            run = [*neighbours]
            first = max(start, run[0].start)
            last = min((each for each in (end, run[-1].end) if each is not None), default=None)
            if last is None or first < last:
                yield Extent(space, first, last)

    # --- Writes and reads

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        results: list[object] = []
        with self.changing(entries[-1].index):
            for entry in entries:
                results.append(previous := self.put(entry.key or b"", entry.data))
                if receipt := entry.receipt(previous):  # it has an idempotency key
                    self.remember(receipt)
        return results

    def put(self, key: bytes, value: bytes) -> Any:
        place = self.place_of(key)
        space, start, end, size = self.extents[place]
        previous = self.one("DELETE FROM items WHERE space = ? AND key = ? RETURNING value", space, key)
        if previous:
            size -= ROW_BYTES + len(key) + len(previous)
        if value:
            self.sql("INSERT INTO items VALUES (?, ?, ?)", space, key, value)
            size += ROW_BYTES + len(key) + len(value)
        self.extents[place] = extent = Extent(space, start, end, size)
        if size > EXTENT_BYTES and (middle := self.key_after(extent, size // 2)):
            self.cut(middle)
        elif place and (before := self.extents[place - 1]).space == space and not size:
            self.extents[place - 1 : place + 1] = [before._replace(end=end)]  # empty ones must not pile up
        return previous

    def query(self, request: Any) -> object:
        match request:
            case ["get", bytes(key)]:
                return self.one(
                    "SELECT value FROM items WHERE space = ? AND key = ?", self.space_of(key), key
                )
            case ["count", bytes(start), end]:
                spans = self.spans(start, end)
                return sum(self.one(f"SELECT count() FROM items WHERE {span.where}") for span in spans)
            case ["items", bytes(start), end, int(limit)]:  # a negative limit is none
                items: list[Any] = []
                for span in self.spans(start, end):
                    select = f"SELECT key, value FROM items WHERE {span.where} ORDER BY key LIMIT ?"
                    items += self.sql(select, limit - len(items))
                return items
        raise ValueError(f"unknown query {request!r:.100}")

    def space_of(self, key: bytes) -> int | None:
        return next((span.space for span in self.spans(key, key + b"\0")), None)

    # --- Receipts. They are stored under their key, so they follow it through splits and merges.

    def find_keyed_receipt(self, key: bytes, receipt_id: bytes) -> Any:
        select = "SELECT data FROM receipts WHERE space = ? AND key = ? AND id = ?"
        return self.one(select, self.space_of(key), key, receipt_id)

    def remember(self, receipt: Receipt) -> None:
        # Only this range's receipts may expire. `swept_ms` saves passing those of its neighbours again.
        for span in self.spans():
            delete = (
                f"DELETE FROM receipts INDEXED BY expiry WHERE {span.where} AND expires_ms BETWEEN ? AND ?"
            )
            self.sql(delete, self.swept_ms, receipt.time_ms)
        self.swept_ms = receipt.time_ms
        self.put_receipt(receipt.key, receipt.id, receipt.expires_ms, receipt.data)

    def put_receipt(self, key: bytes, *fields: object) -> None:
        self.sql("REPLACE INTO receipts VALUES (?, ?, ?, ?, ?)", self.space_of(key), key, *fields)

    # --- Sizes, splits and merges

    def estimate_size(self) -> int:
        return sum(extent.size for extent in self.extents)

    def choose_split_key(self) -> Any:
        half = self.estimate_size() // 2
        for extent in self.extents:
            if extent.size > max(half, 0) and (key := self.key_after(extent, half)):
                return key
            half -= extent.size
        return None

    def key_after(self, extent: Extent, size: int) -> Any:
        """A key with about `size` bytes of the extent before it, never its first. Reads only the index."""
        rows = f"FROM items WHERE {extent.where}"
        before = self.one(f"SELECT count() {rows}") * size // extent.size
        return self.one(f"SELECT key {rows} ORDER BY key LIMIT 1 OFFSET ?", max(before, 1))

    def cut(self, key: bytes) -> int:
        """Let an extent start at `key`, and return its place."""
        place = self.place_of(key)
        space, start, end, size = self.extents[place]
        if key == start:
            return place
        left = self.one(f"SELECT sum({ROW_SIZE}) FROM items WHERE {Extent(space, start, key).where}") or 0
        self.extents[place : place + 1] = (
            Extent(space, start, key, left),
            Extent(space, key, end, size - left),
        )
        return place + 1

    def check_split(self, request: bytes) -> None: ...  # the defaults refuse

    def check_merge(self, right: StateMachine) -> None: ...

    def split(self, entry: Entry, right: Any) -> None:
        with self.changing(entry.index):
            place = self.cut(entry.data)
            self.extents, moved = self.extents[:place], self.extents[place:]
            if right is None:  # this host gets no replica of the new range
                self.delete(moved)
            else:
                with right.changing(entry.index):
                    right.extents = moved

    def merge(self, entry: Entry, right: Any) -> None:
        with self.changing(entry.index), right.changing(right.applied_index):
            # A new space reaches beyond its range, where it has no rows.
            boundary = right.key_range.start
            last, first = self.cut(boundary), right.cut(boundary)
            self.extents, self.swept_ms = self.extents[:last] + right.extents[first:], 0
            right.extents = []  # so that its `discard` deletes nothing

    # --- Durability, snapshots and removal

    def sync(self) -> None:
        # One synced commit covers the earlier ones, and waits for no reader.
        for pragma in ("synchronous = FULL", "user_version = 1", "synchronous = NORMAL"):
            self.sql(f"PRAGMA {pragma}")

    def snapshot(self) -> Iterable[bytes]:
        index, spans = self.applied_index, [*self.spans()]  # now: `apply` continues while `records` runs

        def records(reader: sqlite3.Connection) -> Iterator[Any]:
            yield FORMAT, index
            for span in spans:
                yield from reader.execute(f"SELECT 'item', key, value FROM items WHERE {span.where}")
                receipts = "SELECT 'receipt', key, id, expires_ms, data FROM receipts"
                yield from reader.execute(f"{receipts} WHERE {span.where}")

        return to_chunks(self.store.captured(records))

    def restore(self, chunks: Iterable[bytes]) -> None:
        records = from_chunks(chunks)
        format_, index = next(records)
        if format_ != FORMAT:
            raise ValueError(f"unknown snapshot format {format_}")
        with self.changing(index):
            self.delete(self.spans())
            # A new space: in the old one, a neighbour that awaits deletion may own some of these keys.
            self.extents, self.swept_ms = [self.new_space()], 0
            for kind, *fields in records:
                if kind == "item":
                    self.put(*fields)
                else:
                    self.put_receipt(*fields)

    def canonical_state(self) -> Iterable[Any]:  # for `multiraft check`
        selects = [f"SELECT key, value FROM items WHERE {span.where} ORDER BY key" for span in self.spans()]
        return self.store.captured(lambda reader: (row for each in selects for row in reader.execute(each)))

    def discard(self) -> None:
        with self.store.batch():
            self.delete(self.spans())
            self.sql("DELETE FROM ranges WHERE id = ?", self.group)
        self.load()
        self.sync()

    def delete(self, extents: Iterable[Extent]) -> None:
        for extent in extents:
            for table in ("items", "receipts"):
                self.sql(f"DELETE FROM {table} WHERE {extent.where}")
