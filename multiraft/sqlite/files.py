"""The databases' files. A process keeps only the recently used ones open."""

from __future__ import annotations

import os
import resource
import shutil
import sqlite3
import tempfile
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Final

from multiraft.errors import LaterVersion, StorageFailed
from multiraft.runtime import system
from multiraft.runtime.cgroups import memory_bytes
from multiraft.runtime.library_version import writer_of
from multiraft.sqlite import rules
from multiraft.sqlite.codes import WRONG_SQL, code_of
from multiraft.sqlite.connection import PAGE_BYTES, Connection
from multiraft.sqlite.indexes import rebuild_computed
from multiraft.sqlite.schema import FRAGILE_INDEXES

FORMAT: Final = 1
APPLICATION_ID: Final = int.from_bytes(b"mrft")
CACHE_BYTES: Final = 256 << 10
CHUNK_BYTES: Final = 1 << 20
OPEN_BYTES: Final = 1 << 20
"""About what an open database takes with a large schema: that, its cache and its statements."""
OPEN_MAX: Final = max(256, memory_bytes() // 4 // OPEN_BYTES)
"""By the memory. Each also has three descriptors: see `open_max`."""
TEMPORARY_FOLDERS: Final = ("/var/tmp", "/usr/tmp", "/tmp")

# Until `sync`, the Raft log has every entry. Defaults that builds of SQLite differ in are set too.
OPTIONS: Final = f"""
PRAGMA synchronous = NORMAL; PRAGMA fullfsync = ON; PRAGMA cache_size = -{CACHE_BYTES >> 10};
PRAGMA wal_autocheckpoint = 256; PRAGMA journal_size_limit = 2097152;
PRAGMA foreign_keys = ON; PRAGMA recursive_triggers = OFF; PRAGMA trusted_schema = ON;
"""
NEW_FILE: Final = f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = NONE; PRAGMA journal_mode = WAL;"
RECEIPTS: Final = "multiraft_receipts (id PRIMARY KEY, expires_ms, data)"
OWN_TABLES: Final = f"""
BEGIN;
PRAGMA application_id = {APPLICATION_ID};
CREATE TABLE multiraft_state (id INTEGER PRIMARY KEY, format, applied_index);
INSERT INTO multiraft_state VALUES (0, {FORMAT}, 0);
CREATE TABLE IF NOT EXISTS {RECEIPTS};
CREATE INDEX multiraft_expiry ON multiraft_receipts (expires_ms);
COMMIT;
"""

_open: OrderedDict[File, None] = OrderedDict()
"""Least recently used first. Threads use only single operations on it, which are atomic."""


class File:
    """One database. Its own calls do not overlap, but any thread may close it to open another."""

    def __init__(self, path: str) -> None:
        self._path, self._lock = path, threading.RLock()
        self._db: Connection | None = None
        self._index: int | None = None

    @property
    def applied_index(self) -> int:
        """Read on first use, so that a damaged file still has a machine that can discard it."""
        if self._index is None:
            with self._lock, _as_damage(self._path):
                self._remove("-incoming")  # of an interrupted restore or load
                writer = writer_of(self._path)
                index = (_index_at(self._path) or 0) if os.path.exists(self._path) else 0
                if index and writer not in (None, sqlite3.sqlite_version):
                    _rebuild_indexes(self._path)
                self._index = index
        return self._index

    @applied_index.setter
    def applied_index(self, index: int) -> None:
        self._index = index

    def connection(self, *, with_counters: bool = False) -> AbstractContextManager[Connection]:
        """What is not committed within the block is rolled back. `with_counters`: see `rules.COUNTERS`."""
        if with_counters and (db := self._db) is not None and db.refuses_counters:
            self.close()
        return self  # which is cheaper than a generator

    def __enter__(self) -> Connection:
        self._lock.acquire()
        try:
            db = self._db = self._db or self._connect()
        except BaseException:
            self._lock.release()
            raise
        _open.pop(self, None)
        _open[self] = None
        return db

    def __exit__(self, *_: object) -> None:
        try:
            if (db := self._db) is not None and db.in_transaction:
                db.own("ROLLBACK")
        finally:
            self._lock.release()

    @contextmanager
    def with_native_dates(self) -> Iterator[Connection]:
        """A further connection, for one query. A replaced function cannot be put back."""
        with self._lock:
            db = self._connect(native_dates=True)
            try:
                yield db
            finally:
                db.release()

    def _connect(self, *, native_dates: bool = False) -> Connection:
        _make_room()
        if not (expected := self.applied_index):
            system.make_directories(Path(self._path).parent)
        _ensure_temporary_folder(os.path.dirname(self._path))
        db = Connection(self._path, native_dates=native_dates)
        with ExitStack() as on_error, _as_damage(self._path):
            on_error.callback(db.release)
            db.own_script(OPTIONS)
            if (found := _index_in(db, self._path)) is None and not expected:
                db.own_script(NEW_FILE + OWN_TABLES)
            elif found != expected:
                raise StorageFailed(f"{self._path} was deleted or replaced while the host ran")
            on_error.pop_all()
        return db

    def close(self) -> None:
        with self._lock:
            _open.pop(self, None)
            db, self._db = self._db, None
            if db is not None:
                db.release()

    def sync(self) -> None:
        with self.connection() as db:  # a synced commit covers the earlier ones, and waits for no reader
            db.own_script(
                "PRAGMA synchronous = FULL;"
                f"PRAGMA application_id = {APPLICATION_ID}; PRAGMA synchronous = NORMAL"
            )

    @contextmanager
    def scratch(self) -> Iterator[str]:
        """The name for a temporary file beside the database."""
        try:
            yield f"{self._path}-incoming"
        finally:
            self._remove("-incoming")

    def free_bytes(self) -> int:
        return shutil.disk_usage(os.path.dirname(self._path)).free

    def size(self) -> int:
        """Of the file and its WAL. Any thread may ask."""
        return sum(
            os.path.getsize(each) for each in (self._path, f"{self._path}-wal") if os.path.exists(each)
        )

    def wal_bytes(self) -> int:
        with self._lock:
            return 0 if self._db is None else os.path.getsize(f"{self._path}-wal")

    def is_intact(self) -> bool:
        """Reads the whole file, and compares its indexes with their tables.

        But not those that SQLite itself may have broken in an earlier release, alike on all replicas.
        """

        def findings(reader: sqlite3.Connection) -> Iterator[bytes]:
            reader.execute("PRAGMA ignore_check_constraints = ON").close()
            fragile = tuple(f" index {name}" for (name,) in reader.execute(FRAGILE_INDEXES))
            for (text,) in reader.execute(f"PRAGMA integrity_check({1 << 30})"):
                if rules.is_damage(text) and not text.endswith(fragile):
                    yield text.encode()

        try:
            return not any(self.captured(findings))
        except sqlite3.Error:  # also of a generated column. Then it is not known, and the replica stops
            return False

    def captured(self, read: Callable[[sqlite3.Connection], Iterable[bytes]]) -> Iterator[bytes]:
        """What `read` yields for the database as it is now, however late it is iterated."""

        def chunks() -> Iterator[bytes]:
            with closing(sqlite3.connect(self._path, check_same_thread=False)) as reader:
                reader.executescript("BEGIN; SELECT * FROM multiraft_state")
                yield b""
                yield from read(reader)

        with self.connection():
            next(started := chunks())  # from here on, dropping it closes the reader
        return started

    def pages(self, reader: sqlite3.Connection) -> Iterator[bytes]:
        """The database as a single file."""
        descriptor, name = tempfile.mkstemp(dir=os.path.dirname(self._path))
        with open(descriptor, "rb") as file:
            with closing(sqlite3.connect(name)) as copy:
                os.unlink(name)  # so that a crash leaves nothing
                copy.executescript(
                    "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA locking_mode = EXCLUSIVE"
                )
                reader.backup(copy)
            check_pages(reader, self._path)
            yield from iter(partial(file.read, CHUNK_BYTES), b"")

    def replace(self, chunks: Iterable[bytes]) -> None:
        """A crash leaves the old database, the new one or none. The host then restores it again."""
        incoming = f"{self._path}-incoming"
        with self._lock:
            system.make_directories(Path(self._path).parent)
            try:
                with open(incoming, "wb") as file:
                    file.writelines(chunks)
                    file.flush()
                    system.sync_all(file.fileno())
                if (index := _index_at(incoming, "?immutable=1")) is None:
                    raise ValueError("the snapshot was not written by a SqliteMachine")
                if writer_of(incoming) != sqlite3.sqlite_version:
                    _rebuild_indexes(incoming)
                self.delete()  # first: SQLite would apply the old WAL to the new file
                os.rename(incoming, self._path)
            finally:
                self._remove("-incoming")
            system.sync_directory(os.path.dirname(self._path))
            self._index = index

    def delete(self) -> None:
        with self._lock:
            self.close()
            # The database first: without its WAL it may be torn, whereas SQLite ignores a lone WAL.
            self._remove("")
            self._remove("-wal", "-shm", "-journal")
            self._index = 0

    def _remove(self, *suffixes: str) -> None:
        found = [name for each in suffixes if os.path.exists(name := self._path + each)]
        for name in found:
            os.unlink(name)
        if found:
            system.sync_directory(os.path.dirname(self._path))


def _rebuild_indexes(path: str) -> None:
    """The pragma writes the header, which then names this version, in the same transaction."""
    _ensure_temporary_folder(os.path.dirname(path))
    with closing(sqlite3.connect(path, isolation_level=None)) as db, _as_damage(path):
        db.executescript(f"BEGIN; PRAGMA application_id = {APPLICATION_ID}")
        try:
            rebuild_computed(db)
        except sqlite3.IntegrityError as error:
            raise StorageFailed(
                f"{path} does not fit SQLite {sqlite3.sqlite_version}: {error}. Go back to the "
                "former version, and correct those rows"
            ) from None
        db.execute("COMMIT")


@contextmanager
def _as_damage(path: str) -> Iterator[None]:
    """In a replica's own file, an unknown header or a missing state row is damage."""
    try:
        yield
    except (TypeError, ValueError, sqlite3.OperationalError) as error:
        if code_of(error) in (None, sqlite3.SQLITE_ERROR):
            raise StorageFailed(f"{path} is damaged: {error}") from None
        raise


def open_max() -> int:
    """How many databases stay open. They take at most three quarters of the descriptors."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return OPEN_MAX
    return min(OPEN_MAX, max(limit // 8, limit // 4 - 256))


def _make_room() -> None:
    for _ in range(len(_open) - open_max()):
        try:
            file, _ = _open.popitem(last=False)
        except KeyError:  # other threads were quicker
            return
        if not file._lock.acquire(blocking=False):
            _open[file] = None
            continue
        try:
            file.close()
        finally:
            file._lock.release()


@cache
def _ensure_temporary_folder(fallback: str) -> None:
    """SQLite needs one for large sorts and updates, and a read-only container has none. It is per process."""
    usual = os.environ.get("SQLITE_TMPDIR"), os.environ.get("TMPDIR"), *TEMPORARY_FOLDERS
    if not any(each and os.path.isdir(each) and os.access(each, os.W_OK | os.X_OK) for each in usual):
        quoted = fallback.replace("'", "''")
        with closing(sqlite3.connect(":memory:")) as db:
            db.execute(f"PRAGMA temp_store_directory = '{quoted}'")


def check_pages(reader: sqlite3.Connection, path: str) -> None:
    """Damage must not spread to other replicas and backups."""
    reader.execute("PRAGMA ignore_check_constraints = ON")
    try:
        [(finding,)] = reader.execute("PRAGMA quick_check(1)")
    except sqlite3.Error as error:
        if code_of(error) in WRONG_SQL:  # of a generated column, which is evaluated after the pages
            return
        raise
    if finding.startswith("***"):  # other findings are about constraints
        raise StorageFailed(f"{path} is damaged: {finding}")


def _index_at(path: str, options: str = "") -> int | None:
    with closing(sqlite3.connect(Path(path).as_uri() + options, uri=True)) as db:
        return _index_in(db, path)


def _index_in(db: sqlite3.Connection, path: str) -> int | None:
    """None if the database is empty."""
    cursor = sqlite3.Cursor(db)
    if cursor.execute("PRAGMA application_id").fetchall() != [(APPLICATION_ID,)]:
        if cursor.execute("SELECT 1 FROM sqlite_master LIMIT 1").fetchall():
            raise ValueError(f"{path} was not written by a SqliteMachine")
        return None
    [(format_, index)] = cursor.execute("SELECT format, applied_index FROM multiraft_state")
    if format_ > FORMAT:
        raise LaterVersion(f"{path} has format {format_}, and this release knows up to {FORMAT}")
    return int(index)
