"""`SqliteMachine`, on the public hooks of `StateMachine`."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import attrs
import cbor2

from multiraft.database_errors import Abort
from multiraft.interfaces import StateMachine
from multiraft.runtime.library_version import OtherLibrary, library_of
from multiraft.runtime.moment import Moment, Terms
from multiraft.sqlite import notes, rebuilds, uploads
from multiraft.sqlite.builds import own_build
from multiraft.sqlite.call import FIRST, Again, Call, Modes
from multiraft.sqlite.codes import SEARCH_INDEX, WRONG_SQL, code_of, is_search_mismatch
from multiraft.sqlite.connection import VALUE_BYTES, Connection
from multiraft.sqlite.files import CACHE_BYTES, FORMAT, File
from multiraft.sqlite.rules import RESERVED
from multiraft.sqlite.text import quoted
from multiraft.sqlite.uploads import Load, Upload
from multiraft.types import Entry, GroupId

QUICK_S: Final = 0.5
"""What a statement has written in this CPU time fits into memory."""
LOST_ROW: Final = (
    "SQLite has lost track of a row. If it was deleted while a SELECT read it, call fetchall first. If an "
    "UPDATE replaced a row that it refers to, delete that one first. Otherwise REINDEX the table"
)
TOO_LARGE: Final = (
    "the call adds more than max_bytes, or AUTOINCREMENT has no keys left: "
    "use several calls, or smaller keys, instead"
)


class SqliteMachine(StateMachine):
    """One SQLite database for each range. Implement `write` and `read`, and keep no state in `self`.

    A subclass is a factory for `multiraft serve --machines`, `open_cluster`, `check_machine` and
    `check_cluster`. Its ranges do not split or merge.
    """

    max_steps: int = 100_000_000
    """Steps of SQLite's virtual machine for one call: a few seconds. A write has its proposer's limit."""

    max_bytes: int = 128 << 20
    """What one call may fetch, and by how much it may grow the file. A write has its proposer's limit."""

    min_machine_threads: int = 4
    """A cluster's host has at least so many `machine_threads`, so that a slow call delays no other range."""

    multiraft_hooks = ("library_version", "min_machine_threads")
    _multiraft_wants_moments = True
    blocking = True
    shares_store = False
    snapshot_on_demand = True
    library_version = f"SQLite {sqlite3.sqlite_version}"
    _multiraft_library_build = own_build()

    def __init__(self, group_id: GroupId, data_dir: Path) -> None:
        self.__file = File(f"{Path(data_dir).absolute()}/sqlite/{group_id}.sqlite3")
        self.__damage: Exception | None = None
        self.__library = library_of(type(self))

    def write(self, db: sqlite3.Connection, entry: Entry) -> object:
        """Apply one proposal, as one transaction, and return its result. It runs on every replica.

        `Abort` or an error in the SQL undoes the transaction, and `propose` raises `Abort`. Any other
        exception stops this replica.
        """
        raise NotImplementedError(f"{type(self).__name__} has no write method")

    def read(self, db: sqlite3.Connection, request: Any) -> object:
        """Answer a query. It can change nothing. After an error in the SQL, `query` raises `Abort`."""
        raise NotImplementedError(f"{type(self).__name__} has no read method")

    def _multiraft_terms(self) -> Terms:
        return Terms(self.__library, self.max_steps, self.max_bytes)

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # the engine only reads it
        return self.__file.applied_index

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        if self.__damage is not None:  # a query found it, and only a stopped replica is rebuilt
            raise self.__damage
        results = []
        for entry in entries:
            if (terms := terms_of(entry)) and terms.library != self.__library:
                raise OtherLibrary(
                    f"entry {entry.index} must be applied with {terms.library}, and this host has "
                    f"{self.__library}: see 'Another version of SQLite' in docs/upgrading.md"
                )
            try:
                result = self.__write(entry)
            except Abort as abort:
                result = abort.as_result()
                with self.__file.connection() as db:
                    db.limit_growth(None)
                    _begin(db, entry)
                    _commit(db, entry, result)
                if self.__file.wal_bytes() > self.max_bytes // 8:
                    self.__file.close()  # returns the space of what was undone
            self.__file.applied_index = entry.index
            results.append(result)
        return results

    def __write(self, entry: Entry) -> object:
        modes = FIRST
        while True:
            try:
                return self.__write_with(entry, modes)
            except Again as again:
                modes = attrs.evolve(modes, **again.changes)
            except Load as load:
                self.__load(entry, load.upload)
                return None
            finally:
                if modes.is_exact:  # before and after such an attempt
                    self.__file.close()

    def __write_with(self, entry: Entry, modes: Modes) -> object:
        """SQLite reports some errors of the SQL as failures of the disk. A further attempt tells them apart.

        `max_bytes` and an exhausted AUTOINCREMENT look like a full disk. The further attempt writes nothing
        before its commit. It is not made if temporary files may be what filled the disk, as they would fill
        the memory too.

        Deleting the row under a running SELECT looks like damage. It recurs, and the file is intact.
        """
        call = self.__call(entry, modes)
        try:
            return self.__attempt(entry, call, in_memory=False)
        except sqlite3.Error as error:
            if code_of(error) == sqlite3.SQLITE_FULL:
                if not modes.is_exact:
                    raise Again(is_exact=True) from None
                if not self.__fits_memory(call):
                    raise
            elif code_of(error) != sqlite3.SQLITE_CORRUPT or not self.__file.is_intact():
                raise
        call = self.__call(entry, attrs.evolve(modes, is_exact=True))
        self.__file.close()  # its cache may be what was damaged
        try:
            return self.__attempt(entry, call, in_memory=True)
        except sqlite3.Error as error:
            if code_of(error) == sqlite3.SQLITE_CORRUPT and self.__file.is_intact():
                raise Abort(LOST_ROW) from None
            raise
        finally:
            self.__file.close()

    def __fits_memory(self, call: Call) -> bool:
        """After SQLITE_FULL. Raises: Abort if a large migration has evidently reached its limit."""
        if time.thread_time() < call.statement_began_s + QUICK_S:
            return True
        written = self.__file.wal_bytes() + CACHE_BYTES
        if call.growth_bytes <= 2 * call.bytes_max:
            return written >= call.bytes_max // 2
        if written + VALUE_BYTES >= call.growth_bytes and self.__file.free_bytes() > VALUE_BYTES:
            raise Abort(TOO_LARGE) from None
        return False

    def __call(self, entry: Entry | None, modes: Modes) -> Call:
        limits = terms_of(entry) or self
        return Call(entry is None, limits.max_steps, limits.max_bytes, modes, getattr(entry, "moment", None))

    def __attempt(self, entry: Entry, call: Call, *, in_memory: bool) -> object:
        with self.__file.connection(with_counters=call.has_new_rules) as db:
            if in_memory:
                db.own_script("PRAGMA cache_spill = OFF; PRAGMA temp_store = MEMORY")
            # The limit of an earlier call is no higher than this one's, and mostly high enough.
            if call.modes.is_exact or db.growth_bytes != call.bytes_max:
                db.limit_growth(call.bytes_max)
            if not call.modes.keys_off:
                return self.__transaction(db, entry, call, in_memory=in_memory)
            db.enforce_keys(is_on=False)
            try:
                return self.__transaction(db, entry, call, in_memory=in_memory)
            finally:
                if db.in_transaction:  # first, or the pragma would do nothing
                    db.own("ROLLBACK")
                db.enforce_keys(is_on=True)

    def __transaction(self, db: Connection, entry: Entry, call: Call, *, in_memory: bool) -> object:
        before = rebuilds.violations(db.own_rows, db.schema) if call.modes.keys_off else None
        _begin(db, entry)
        try:
            result = db.lend(call, self.write, entry)
        except Abort:
            rebuilds.check_failure(call)
            raise
        except sqlite3.Error as error:
            if in_memory and code_of(error) == sqlite3.SQLITE_FULL:
                raise Abort(TOO_LARGE) from None
            raise
        if before is not None:
            rebuilds.check_keys(
                db.own_rows, db.schema, call, rebuilds.violations(db.own_rows, db.schema) - before
            )
        if call.modes.is_exact:
            db.limit_growth(None)  # the receipt does not count
        result = _without_rows(result) if call.has_row_factory else result
        _commit(db, entry, result)
        return result

    def __load(self, entry: Entry, upload: Upload) -> None:
        """In one transaction, so a crash leaves the old database or the new one, each with its own index."""
        has_terms = terms_of(entry) is not None
        with self.__file.connection() as db, self.__file.scratch() as path:
            new, has_receipts = uploads.assemble(db, upload, path, has_terms=has_terms)
            try:
                _begin(new, entry)
                if not has_receipts:  # or a late repeat of an earlier write would be applied again
                    uploads.copy_receipts(db, new, has_terms=has_terms)
                    if has_terms:
                        notes.copy_digests(db, new)
                _commit(new, entry, None)
                db.limit_growth(None)
                new.copy_to(db)
            finally:
                new.release()
        self.__file.applied_index = entry.index
        self.__file.close()  # which empties the WAL, and forgets the old schema

    def query(self, request: Any) -> object:
        modes = FIRST
        while True:  # each mode is set at most once
            try:
                return self.__query(request, modes)
            except Again as again:
                modes = attrs.evolve(modes, **again.changes)
            except Abort as abort:
                return abort.as_result()

    def __query(self, request: Any, modes: Modes) -> object:
        """It needs no transaction, as no write overlaps with it."""
        file, call = self.__file, self.__call(None, modes)
        try:
            with file.with_native_dates() if modes.has_native_dates else file.connection() as db:
                if modes.is_guarded:
                    db.own_script("PRAGMA query_only = ON; BEGIN")
                try:
                    result = db.lend(call, self.read, request)
                finally:
                    if modes.is_guarded:
                        db.own("PRAGMA query_only = OFF")
        except sqlite3.DatabaseError as error:
            self.__note_damage(error)
            raise
        return _without_rows(result) if call.has_row_factory else result

    def find_receipt(self, receipt_id: bytes, /) -> Any:
        try:
            with self.__file.connection() as db:
                return db.own("SELECT data FROM multiraft_receipts WHERE id = ?", receipt_id)
        except sqlite3.DatabaseError as error:
            self.__note_damage(error)
            raise

    def __note_damage(self, error: sqlite3.DatabaseError) -> None:
        if code_of(error) == sqlite3.SQLITE_CORRUPT:
            self.__damage = error
            vars(error)["_multiraft_is_damage"] = True

    def sync(self) -> None:
        self.__file.sync()

    def _multiraft_measure(self) -> Callable[[], int]:
        return self.__file.size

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


def terms_of(entry: Entry | None) -> Terms | None:
    """None until all hosts are upgraded. Only an entry with terms may do what a host of 0.7 would not."""
    moment: Moment | None = getattr(entry, "moment", None)
    return None if moment is None else moment.terms


def _begin(db: Connection, entry: Entry) -> None:
    db.own("BEGIN")
    # This insert comes before the application's statements, so that `lastrowid` starts alike everywhere.
    db.own("REPLACE INTO multiraft_state VALUES (0, ?, ?)", FORMAT, entry.index)


def _commit(db: Connection, entry: Entry, result: object) -> None:
    if receipt := entry.receipt(result):
        db.own("DELETE FROM multiraft_receipts WHERE expires_ms <= ?", receipt.time_ms)
        db.own(
            "REPLACE INTO multiraft_receipts VALUES (?, ?, ?)", receipt.id, receipt.expires_ms, receipt.data
        )
    try:
        db.own("COMMIT")
    except sqlite3.Error as error:
        if code_of(error) not in WRONG_SQL:
            raise
        # A deferred foreign key, or what FTS5 has put off until now.
        raise Abort(SEARCH_INDEX if is_search_mismatch(error) else str(error)) from None


def _contents(reader: sqlite3.Connection) -> Iterator[bytes]:
    """Without the receipts' results: the text of an error depends on the versions of Python and SQLite."""
    queries = [
        "PRAGMA user_version",
        "SELECT type, name, sql FROM sqlite_master ORDER BY type, name",
        "SELECT id, expires_ms FROM multiraft_receipts ORDER BY id",
    ]
    tables = (
        "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage ORDER BY name"  # no virtual ones
    )
    for (table,) in reader.execute(tables):
        if not table.startswith(RESERVED):
            queries.append(_all_rows(reader, table))
    reader.text_factory = lambda text: [text]  # it need not be UTF-8, and differs from a blob
    for query in queries:
        yield query.encode()
        yield from map(cbor2.dumps, reader.execute(query))


def _all_rows(reader: sqlite3.Connection, table: str) -> str:
    """Without generated columns, whose expressions can fail."""

    def names(pragma: str) -> str:
        return ", ".join(quoted(name) for (name,) in reader.execute(f"SELECT name FROM {pragma}(?)", [table]))

    key = names("pragma_index_info") or "_rowid_"  # only a table WITHOUT ROWID is an index itself
    return f"SELECT {key}, {names('pragma_table_info')} FROM {quoted(table)} ORDER BY {key}"


def _without_rows(result: object) -> object:
    """A `Row` cannot be copied. Callers get a list either way."""
    if isinstance(result, sqlite3.Row):
        return tuple(result)
    if isinstance(result, dict):
        return {key: _without_rows(value) for key, value in result.items()}
    if isinstance(result, list):
        return [*map(_without_rows, result)]
    return tuple(map(_without_rows, result)) if type(result) is tuple else result
