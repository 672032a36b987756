"""The RocksDB folder of a host: what its rows survive, and what it may take.

**The Raft log is its log.** RocksDB's own is off, so a write goes into memory and nowhere else, and a
process that dies loses what RocksDB had not written out. That is harmless. All rows are in one column
family, whose tables in memory reach the disk whole and in order, and a batch lies in one of them. So what
is found after a power cut is the state after *some* batch; rows and applied indexes fall back together,
and the Raft log still has every entry behind the last `flush`, which returns when all that was written
before it is in files that are synced, and so is the list of them.

**Writes do not wait.** `write`, `get` and steps of an iterator keep Python's global lock, which makes them
cheap (1 µs) in the host's own thread and beside busy ones. Then a write must never wait for the disk, as
all threads would: RocksDB slows writers down where compaction lags, and that is off here. Only tables in
memory that are full and not yet written out can stop a writer (BUFFERS_MAX), and the log, on the same
disk, is synced for every write before it gets here. `flush` and `compact` let go of the lock.

**RocksDB should not find out that a disk is full.** When a table in memory finds no room, all writes fail.
The host refuses writes before (storage/reserve.py), so there is room for tables. Merges need as much as they
write for a while, and only begin where there is room for that: see `watch_room` and `can_merge`. What others
write meanwhile may still leave a table without room, until the merge has failed as well and its files are
gone. RocksDB looks for room every 5 s and then goes on, so writes wait for that, up to ROOM_S.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

import structlog
from rocksdict import (
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    IngestExternalFileOptions,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    SstFileWriter,
    WriteBatch,
    WriteOptions,
)

from multiraft.errors import StorageFailed, StorageFull
from multiraft.kv.rows import Row

log = structlog.get_logger("multiraft.kv")

FOLDER: Final = "kv"
"""Where a host keeps the database, in its data folder."""
TABLE_BYTES: Final = 8 << 20
"""A table in memory. What a host that was killed applies again is at most BUFFERS_MAX of these."""
TABLE_BYTES_MIN: Final = 1 << 20
BUFFERS_MAX: Final = 16
BACKGROUND_JOBS: Final = 2
"""Threads that write tables out and merge files."""
OPEN_FILES_MAX: Final = 256
FILE_BYTES: Final = 64 << 20
LEVEL_0_FILES: Final = 8
"""Files of the first level, each of which a read may have to look into, after which they are merged."""
LEVEL_0_FILES_MAX: Final = (1 << 31) - 1
"""With so many, writers would wait for a merge: never. Where there was no room for merges there may be
thousands once there is room again, and all threads would stand still until they are merged."""
MERGE_BYTES: Final = 512 << 20
"""Free room that is enough for any merge: several files of each level."""
ROOM_S: Final = 20.0
"""How long a write waits for room. That holds up its thread, which is better than to stop the host."""
ROOM_POLL_S: Final = 0.1
LOG_FILES: Final = 2
LOG_BYTES: Final = 1 << 20


class Database:
    """The rows of a host. Any thread may call any method, but for `close`.

    Args:
        path: A folder; made if it is missing.
        cache_bytes: Blocks of files kept in memory.
        table_bytes: A table in memory; what it needs on the disk must be free when writes are refused.

    Raises:
        StorageFailed: From every method, when RocksDB does. StorageFull when the disk is.
    """

    def __init__(self, path: str, *, cache_bytes: int, table_bytes: int = TABLE_BYTES) -> None:
        self.path = path
        self._table_bytes = max(table_bytes, TABLE_BYTES_MIN)
        self._unlogged = WriteOptions()
        # rocksdict's stubs have this one property as a method.
        self._unlogged.disable_wal = True  # type: ignore[assignment, method-assign]
        self._lock = threading.Lock()
        with storage_errors(path):
            os.makedirs(path, exist_ok=True)
            options = _options(cache_bytes, self._table_bytes)
            self._merging = _free(path) >= MERGE_BYTES
            options.set_disable_auto_compactions(not self._merging)
            # By name, or a folder that was there before goes on with its own options, which lack the filters.
            self._db = Rdict(path, options, column_families={"default": options})
        self.get = self._db.get  # a row's value or None; bound here, as it is called for every key
        self._written = 0
        self._flushed = 0

    @property
    def written(self) -> int:
        """How many writes there were since the folder was opened."""
        return self._written

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write `rows`, all or none; None deletes one."""
        self._with_room(lambda: self._db.write(_added(WriteBatch(raw_mode=True), rows), self._unlogged))
        self._written += 1

    def replace(self, start: bytes, end: bytes, rows: Mapping[bytes, bytes | None]) -> None:
        """Delete all rows from `start`, included, to `end`, excluded, and write `rows`; all or none."""

        def write() -> None:
            batch = WriteBatch(raw_mode=True)
            batch.delete_range(start, end)
            self._db.write(_added(batch, rows), self._unlogged)

        self._with_room(write)
        self._written += 1

    def flush(self, writes: int | None = None) -> None:
        """Return when all that was written before the call would survive a power cut.

        Args:
            writes: That the first so many do is enough.
        """
        asked = self._written if writes is None else writes
        with self._lock:  # another thread's flush, for which this one waited, may have been enough
            if self._flushed >= asked:
                return
            upto = self._written
            self._with_room(self._db.flush)
            self._flushed = upto

    def _with_room(self, call: Callable[[], None]) -> None:
        """Make a call that is refused as a whole while RocksDB has found a full disk. It is repeated."""
        patience = ROOM_S
        while True:
            try:
                return call()
            except Exception as error:
                if patience <= 0 or not _is_full(error):
                    with storage_errors(self.path):
                        raise
            patience -= ROOM_POLL_S
            time.sleep(ROOM_POLL_S)

    def watch_room(self) -> None:
        """Have RocksDB merge files by itself, or not, as there is room for that. Call it now and then.

        Room for twice what a merge may leave: while it runs others write, at most as fast as it does.
        """
        with storage_errors(self.path):
            merging = self.can_merge(2 * sum(each["size"] for each in self._db.live_files()))
            if merging == self._merging:
                return
            try:
                self._db.set_options({"disable_auto_compactions": "false" if merging else "true"})
            except Exception as error:
                # It goes by the option all the same. Only its note of it, which nobody reads, found no room.
                if not _is_full(error):
                    raise
            self._merging = merging

    def can_merge(self, size: int) -> bool:
        """Whether there is room for a merge that leaves `size` bytes, and for a table beside it."""
        return _free(self.path) >= min(size + self._table_bytes, MERGE_BYTES)

    def iterate(self, start: bytes, end: bytes, deleted_max: int = 0) -> Iterator[Row]:
        """Rows from `start`, included, to `end`, excluded, in order: as they are now, whatever is written
        later.

        With `deleted_max` it fails where it would have to pass over more deleted rows than that at a time.

        May be read in another thread. RocksDB keeps what it stands on until it is dropped.
        """
        # rocksdict's snapshots would say the same, but their iterators see what came later.
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(end)
        bounds.set_max_skippable_internal_keys(deleted_max)
        rows = self._db.iter(bounds)
        rows.seek(start)
        return self._read(rows, end)

    def _read(self, rows: RdictIter, end: bytes) -> Iterator[Row]:
        # Not rocksdict's own `items`: it ends where a file cannot be read as if there were no more rows. And
        # `end` has to live as long as `rows`, which has no more than its address.
        valid, key, value, advance = rows.valid, rows.key, rows.value, rows.next
        while valid():
            yield key(), value()
            advance()
        with storage_errors(self.path):
            rows.status()
        del end

    def first(self, start: bytes, end: bytes, count: int) -> list[Row]:
        """Up to `count` rows of those that `iterate` has."""
        return list(islice(self.iterate(start, end), count))

    def ingest(self, rows: Iterable[Row], room: str) -> None:
        """Take over many new rows, in order, as files that are written beside all traffic; durable.

        `room`: the path of a file to write first; gone when this returns.
        """
        writer = SstFileWriter(_options(0, self._table_bytes))
        with storage_errors(self.path):
            try:
                writer.open(room)
                count = 0
                for row, value in rows:
                    writer[row] = value
                    count += 1
                if count:
                    writer.finish()
                    how = IngestExternalFileOptions()
                    how.set_move_files(True)
                    self._db.ingest_external_file([room], how)
            finally:
                # First: an error keeps what is in its frames, and an open file keeps its room.
                del writer
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(room)

    def compact(self, start: bytes, end: bytes) -> None:
        """Give back the room of what was deleted or overwritten between two rows. Takes its time."""
        with storage_errors(self.path):
            self._db.compact_range(start, end)

    def files_between(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes, int]]:
        """First row, last row and bytes of the files that may have rows between two."""
        with storage_errors(self.path):
            files = [(each["start_key"], each["end_key"], each["size"]) for each in self._db.live_files()]
        return sorted(file for file in files if file[0] < end and file[1] >= start)

    def close(self) -> None:
        """Write out what is in memory and close the folder. Nothing may be called after.

        If it cannot be written, as on a full disk, that is only logged. The Raft log has it. And the host is
        mostly closing because it failed, for a reason that must not be hidden by this one.
        """
        try:
            self.flush()
        except StorageFailed as error:
            log.warning("the store was closed without its newest rows, which the log has", reason=str(error))
        del self.get
        with contextlib.suppress(Exception):  # RocksDB tries to write them once more, and says the same
            self._db.close()


def _added(batch: WriteBatch, rows: Mapping[bytes, bytes | None]) -> WriteBatch:
    put, delete = batch.put, batch.delete
    for row, value in rows.items():
        if value is None:
            delete(row)
        else:
            put(row, value)
    return batch


def _free(path: str) -> int:
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


def _options(cache_bytes: int, table_bytes: int) -> Options:
    """Raises: StorageFailed when RocksDB is older than this version needs."""
    try:
        return _made(cache_bytes, table_bytes)
    except AttributeError as error:
        reason = "the package rocksdict is too old: `pip install --upgrade rocksdict`"
        raise StorageFailed(f"{reason} ({error})") from None


def _made(cache_bytes: int, table_bytes: int) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_write_buffer_size(table_bytes)
    options.set_max_write_buffer_number(BUFFERS_MAX)
    options.set_max_background_jobs(BACKGROUND_JOBS)
    options.set_max_open_files(OPEN_FILES_MAX)
    options.set_target_file_size_base(FILE_BYTES)
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_level_zero_file_num_compaction_trigger(LEVEL_0_FILES)
    # Writers are never slowed down: see the head of this file.
    options.set_level_zero_slowdown_writes_trigger(LEVEL_0_FILES_MAX)
    options.set_level_zero_stop_writes_trigger(LEVEL_0_FILES_MAX)
    options.set_soft_pending_compaction_bytes_limit(0)
    options.set_hard_pending_compaction_bytes_limit(0)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_min_level_to_compress(1)  # what was just written is read and merged soon
    options.set_bytes_per_sync(1 << 20)  # in small steps, or the log's syncs would wait behind a large one
    options.set_avoid_unnecessary_blocking_io(True)  # nor does a reader delete files
    options.set_keep_log_file_num(LOG_FILES)
    options.set_max_log_file_size(LOG_BYTES)
    options.set_stats_dump_period_sec(0)
    table = BlockBasedOptions()
    table.set_bloom_filter(10, False)
    if cache_bytes:
        table.set_block_cache(Cache(cache_bytes))
    options.set_block_based_table_factory(table)
    return options


def _is_full(error: Exception) -> bool:
    """Whether RocksDB says that there is no room."""
    text = str(error)
    return type(error) is Exception and ("No space left on device" in text or "Disk quota exceeded" in text)


@contextlib.contextmanager
def storage_errors(path: str) -> Iterator[None]:
    """RocksDB's errors are bare `Exception`s that only their text tells apart."""
    try:
        yield
    except OSError as error:
        raise StorageFailed(f"{path}: {error}") from error
    except Exception as error:
        if type(error) is not Exception:
            raise
        raise (StorageFull if _is_full(error) else StorageFailed)(f"{path}: {error}") from error
