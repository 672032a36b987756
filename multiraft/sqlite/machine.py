"""`SqliteMachine`, on the public hooks of `StateMachine`."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import cbor2

from multiraft.database_errors import Abort
from multiraft.interfaces import StateMachine
from multiraft.sqlite.connection import Call, Connection, code_of
from multiraft.sqlite.files import CACHE_BYTES, FORMAT, PAGE_BYTES, File
from multiraft.sqlite.rules import RESERVED
from multiraft.types import Entry, GroupId

PAGES_MAX: Final = (1 << 30) - 1
QUICK_S: Final = 0.5
"""What a statement has written in this CPU time fits into memory."""


class SqliteMachine(StateMachine):
    """One SQLite database for each range. Implement `write` and `read`, and keep no state in `self`.

    A subclass is a factory for `multiraft serve --machines`, `open_cluster`, `check_machine` and
    `check_cluster`. Its ranges do not split or merge.
    """

    max_steps: int = 100_000_000
    """Steps of SQLite's virtual machine for one call: a few seconds. It must be equal on all hosts."""

    max_bytes: int = 128 << 20
    """What one call may fetch, and by how much it may grow the file. It must be equal on all hosts."""

    min_machine_threads: int = 4
    """A cluster's host has at least so many `machine_threads`, so that a slow call delays no other range."""

    multiraft_hooks = ("library_version", "min_machine_threads")
    blocking = True
    shares_store = False
    snapshot_on_demand = True
    library_version = f"SQLite {sqlite3.sqlite_version}"

    def __init__(self, group_id: GroupId, data_dir: Path) -> None:
        self.__file = File(f"{Path(data_dir).absolute()}/sqlite/{group_id}.sqlite3")
        self.__damage: Exception | None = None

    def write(self, db: sqlite3.Connection, entry: Entry) -> object:
        """Apply one proposal, as one transaction, and return its result. It runs on every replica.

        `Abort` or an error in the SQL undoes the transaction, and `propose` raises `Abort`. Any other
        exception stops this replica.
        """
        raise NotImplementedError(f"{type(self).__name__} has no write method")

    def read(self, db: sqlite3.Connection, request: Any) -> object:
        """Answer a query. It can change nothing. After an error in the SQL, `query` raises `Abort`."""
        raise NotImplementedError(f"{type(self).__name__} has no read method")

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # the engine only reads it
        return self.__file.applied_index

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        if self.__damage is not None:  # a query found it, and only a stopped replica is rebuilt
            raise self.__damage
        results = []
        for entry in entries:
            try:
                result = self.__write(entry)
            except Abort as abort:
                result = abort.as_result()
                with self.__file.connection() as db:
                    _begin(db, entry)
                    _commit(db, entry, result)
                if self.__file.wal_bytes() > self.max_bytes // 8:
                    self.__file.close()  # returns the space of what was undone
            self.__file.applied_index = entry.index
            results.append(result)
        return results

    def __write(self, entry: Entry) -> object:
        """SQLite reports some errors of the SQL as failures of the disk. A second attempt tells them apart.

        `max_bytes` and an exhausted AUTOINCREMENT look like a full disk. The second attempt writes nothing
        before its commit. It is not made if temporary files may be what filled the disk, as they would fill
        the memory too.

        Deleting the row under a running SELECT looks like damage. It recurs, and the file is intact.
        """
        call = self.__call(is_read=False)
        try:
            return self.__attempt(entry, call, in_memory=False)
        except sqlite3.Error as error:
            if code_of(error) == sqlite3.SQLITE_FULL:
                is_quick = time.thread_time() < call.statement.began_s + QUICK_S
                if not is_quick and self.__file.wal_bytes() + CACHE_BYTES < self.max_bytes // 2:
                    raise
            elif code_of(error) == sqlite3.SQLITE_CORRUPT and self.__file.is_intact():
                self.__file.close()  # its cache may be what was damaged
            else:
                raise
        try:
            return self.__attempt(entry, self.__call(is_read=False), in_memory=True)
        except sqlite3.Error as error:
            if code_of(error) == sqlite3.SQLITE_CORRUPT and self.__file.is_intact():
                raise Abort("a row was deleted while a SELECT read it: call fetchall first instead") from None
            raise
        finally:
            self.__file.close()

    def __call(self, *, is_read: bool) -> Call:
        return Call(is_read, self.max_steps, self.max_bytes)

    def __attempt(self, entry: Entry, call: Call, *, in_memory: bool) -> object:
        with self.__file.connection() as db:
            if in_memory:
                db.own_script("PRAGMA cache_spill = OFF; PRAGMA temp_store = MEMORY")
            _begin(db, entry, db.own("PRAGMA page_count") + self.max_bytes // PAGE_BYTES)
            try:
                with db.lent(call):
                    result = self.write(db, entry)
            except sqlite3.Error as error:
                if in_memory and code_of(error) == sqlite3.SQLITE_FULL:
                    raise Abort(
                        "the call adds more than max_bytes, or AUTOINCREMENT has no keys left: "
                        "use several calls, or smaller keys, instead"
                    ) from None
                raise
            result = _without_rows(result) if call.has_row_factory else result
            _commit(db, entry, result)
            return result

    def query(self, request: Any) -> object:
        with self.__reading() as db:
            db.own_script("PRAGMA query_only = ON; BEGIN")
            try:
                with db.lent(call := self.__call(is_read=True)):
                    result = self.read(db, request)
            except Abort as abort:
                return abort.as_result()
            finally:
                db.own("PRAGMA query_only = OFF")
        return _without_rows(result) if call.has_row_factory else result

    def find_receipt(self, receipt_id: bytes, /) -> Any:
        with self.__reading() as db:
            return db.own("SELECT data FROM multiraft_receipts WHERE id = ?", receipt_id)

    @contextmanager
    def __reading(self) -> Iterator[Connection]:
        try:
            with self.__file.connection() as db:
                yield db
        except sqlite3.DatabaseError as error:
            if code_of(error) == sqlite3.SQLITE_CORRUPT:
                self.__damage = error
            raise

    def sync(self) -> None:
        self.__file.sync()

    def snapshot(self) -> Iterable[bytes]:
        return self.__file.captured(self.__file.pages)

    def canonical_state(self) -> Iterable[bytes]:
        return self.__file.captured(_contents)

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.__file.replace(chunks)
        self.__damage = None

    def discard(self) -> None:
        self.__file.delete()

    def close(self) -> None:
        self.__file.close()


def _begin(db: Connection, entry: Entry, pages_max: int = PAGES_MAX) -> None:
    # This insert comes before the application's statements, so that `lastrowid` starts alike everywhere.
    db.own_script(
        f"PRAGMA max_page_count = {pages_max}; BEGIN;"
        f"REPLACE INTO multiraft_state VALUES (0, {FORMAT}, {entry.index})"
    )


def _commit(db: Connection, entry: Entry, result: object) -> None:
    if receipt := entry.receipt(result):
        db.own(f"PRAGMA max_page_count = {PAGES_MAX}")
        db.own("DELETE FROM multiraft_receipts WHERE expires_ms <= ?", receipt.time_ms)
        db.own(
            "REPLACE INTO multiraft_receipts VALUES (?, ?, ?)", receipt.id, receipt.expires_ms, receipt.data
        )
    try:
        db.own("COMMIT")
    except sqlite3.IntegrityError as error:  # a deferred foreign key
        raise Abort(str(error)) from None


def _contents(reader: sqlite3.Connection) -> Iterator[bytes]:
    """Without the receipts' results: the text of an error depends on the versions of Python and SQLite."""
    queries = [
        "PRAGMA user_version",
        "SELECT type, name, sql FROM sqlite_master ORDER BY type, name",
        "SELECT id, expires_ms FROM multiraft_receipts ORDER BY id",
    ]
    for (table,) in reader.execute("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name"):
        if not table.startswith(RESERVED):
            queries.append(_all_rows(reader, table))
    reader.text_factory = lambda text: [text]  # it need not be UTF-8, and differs from a blob
    for query in queries:
        yield query.encode()
        yield from map(cbor2.dumps, reader.execute(query))


def _all_rows(reader: sqlite3.Connection, table: str) -> str:
    """Without generated columns, whose expressions can fail."""

    def names(pragma: str) -> str:
        return ", ".join(
            _quoted(name) for (name,) in reader.execute(f"SELECT name FROM {pragma}(?)", [table])
        )

    key = names("pragma_index_info") or "_rowid_"  # only a table WITHOUT ROWID is an index itself
    return f"SELECT {key}, {names('pragma_table_info')} FROM {_quoted(table)} ORDER BY {key}"


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _without_rows(result: object) -> object:
    """A `Row` cannot be copied. Callers get a list either way."""
    if isinstance(result, sqlite3.Row):
        return tuple(result)
    if isinstance(result, dict):
        return {key: _without_rows(value) for key, value in result.items()}
    if isinstance(result, list):
        return [*map(_without_rows, result)]
    return tuple(map(_without_rows, result)) if type(result) is tuple else result
