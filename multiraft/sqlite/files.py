"""The databases' files. A process keeps only the recently used ones open."""

from __future__ import annotations

import os
import resource
import sqlite3
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from multiraft.errors import LaterVersion, StorageFailed
from multiraft.runtime import system
from multiraft.sqlite.connection import WRONG_SQL, Connection, code_of

FORMAT: Final = 1
APPLICATION_ID: Final = int.from_bytes(b"mrft")
PAGE_BYTES: Final = 4096
CACHE_BYTES: Final = 256 << 10
CHUNK_BYTES: Final = 1 << 20
OPEN_MAX: Final = 256
"""Each open database has three descriptors, a cache and its schema."""

# Until `sync`, the Raft log has every entry. Defaults that builds of SQLite differ in are set too.
OPTIONS: Final = f"""
PRAGMA synchronous = NORMAL; PRAGMA fullfsync = ON; PRAGMA cache_size = -{CACHE_BYTES >> 10};
PRAGMA wal_autocheckpoint = 256; PRAGMA journal_size_limit = 2097152;
PRAGMA foreign_keys = ON; PRAGMA recursive_triggers = OFF; PRAGMA trusted_schema = ON;
"""
SCHEMA: Final = f"""
PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = NONE; PRAGMA journal_mode = WAL;
BEGIN;
PRAGMA application_id = {APPLICATION_ID};
CREATE TABLE multiraft_state (id INTEGER PRIMARY KEY, format, applied_index);
INSERT INTO multiraft_state VALUES (0, {FORMAT}, 0);
CREATE TABLE multiraft_receipts (id PRIMARY KEY, expires_ms, data);
CREATE INDEX multiraft_expiry ON multiraft_receipts (expires_ms);
COMMIT;
"""

_open: dict[File, None] = {}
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
                self._remove("-incoming")
                self._index = (_index_at(self._path) or 0) if os.path.exists(self._path) else 0
        return self._index

    @applied_index.setter
    def applied_index(self, index: int) -> None:
        self._index = index

    @contextmanager
    def connection(self) -> Iterator[Connection]:
        """What is not committed within the block is rolled back."""
        with self._lock:
            db = self._db = self._db or self._connect()
            _open.pop(self, None)
            _open[self] = None
            try:
                yield db
            finally:
                if db.in_transaction:
                    db.own("ROLLBACK")

    def _connect(self) -> Connection:
        _make_room()
        if not (expected := self.applied_index):
            system.make_directories(Path(self._path).parent)
        db = Connection(self._path)
        with ExitStack() as on_error, _as_damage(self._path):
            on_error.callback(db.release)
            db.own_script(OPTIONS)
            if (found := _index_in(db, self._path)) is None and not expected:
                db.own_script(SCHEMA)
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

    def wal_bytes(self) -> int:
        with self._lock:
            return 0 if self._db is None else os.path.getsize(f"{self._path}-wal")

    def is_intact(self) -> bool:
        """Reads the whole file, and compares its indexes with their tables."""

        def findings(reader: sqlite3.Connection) -> Iterator[bytes]:
            reader.execute("PRAGMA ignore_check_constraints = ON").close()
            for (text,) in reader.execute(f"PRAGMA integrity_check({1 << 30})"):
                if text.startswith("***") or "index" in text:  # the others are about types and constraints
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
            _check_pages(reader, self._path)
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


@contextmanager
def _as_damage(path: str) -> Iterator[None]:
    """In a replica's own file, an unknown header or a missing state row is damage."""
    try:
        yield
    except (TypeError, ValueError, sqlite3.OperationalError) as error:
        if code_of(error) in (None, sqlite3.SQLITE_ERROR):
            raise StorageFailed(f"{path} is damaged: {error}") from None
        raise


def _make_room() -> None:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    kept = OPEN_MAX if limit == resource.RLIM_INFINITY else min(OPEN_MAX, limit // 8)
    for file in [*_open][:-kept]:
        if file._lock.acquire(blocking=False):
            try:
                file.close()
            finally:
                file._lock.release()


def _check_pages(reader: sqlite3.Connection, path: str) -> None:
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
