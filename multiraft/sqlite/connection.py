"""The connection that an application gets. It enforces `rules.py`, and limits the work of each call.

A call must end alike on all replicas, whatever their connections did before. So statements are not cached:
a cached one skips the authorizer, and carries its step count over to the next call.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, Final, NoReturn, Self
from weakref import WeakSet

import attrs

from multiraft.database_errors import Abort
from multiraft.sqlite import rules

TICK_STEPS: Final = 100_000
"""Steps of SQLite's virtual machine between two calls of the progress handler, which needs the GIL."""
PYTHON_STEPS: Final = 100
"""Charged for a statement or a time function, whose cost is mostly outside that machine."""
VALUE_BYTES: Final = 16 << 20
PATH_BYTES: Final = 64 << 10
"""Replaces it in a long recursion that concatenates. Around a cycle, that would copy terabytes."""
OBJECT_BYTES: Final = 48
"""Charged for each row and value that is fetched, beside its content."""
READ_S: Final = 10.0
"""CPU time for a query. Steps on large values are slow, and only a write has to do without a clock."""

WRONG_SQL: Final = (
    *(sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG),
    *(sqlite3.SQLITE_RANGE, sqlite3.SQLITE_AUTH, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_ABORT),
)
"""Every replica gets these errors. LOCKED and ABORT come from a DROP or pragma while the same call reads."""

WITH_DEFINITIONS: Final = """
SELECT CAST(sql AS BLOB) FROM sqlite_master WHERE type IN ('view', 'trigger') AND instr(lower(sql), 'with')"""
"""As blobs, which the application's `text_factory` does not change."""

REDEFINED_INDEX: Final = """
SELECT name FROM sqlite_master WHERE type = 'index' AND tbl_name = ?1 AND instr(lower(sql), (
    SELECT lower('"' || name || '"') FROM pragma_table_xinfo(?1) ORDER BY cid DESC LIMIT 1
)) > instr(sql, '(')"""
"""A "string" in an index comes to mean a new column of that name, and the index is then corrupt."""


def code_of(error: BaseException) -> int | None:
    """SQLite's primary result code. None if the error is Python's own."""
    code = getattr(error, "sqlite_errorcode", None)
    return None if code is None else code & 0xFF


@attrs.define
class _Statement:
    sql: str = ""
    refusal: str | None = None
    """SQLite replaces the error of a callback with a text of its own."""
    actions: set[int] = attrs.Factory(set)
    concatenates: bool = False
    """It has a recursion, and that may build ever longer text."""
    altered: str = ""
    written: set[str] = attrs.Factory(set)
    began_s: float = attrs.Factory(time.thread_time)


@attrs.define
class Call:
    """One `write` or `read`."""

    is_read: bool
    steps_left: int
    bytes_left: int
    began_s: float = attrs.Factory(time.thread_time)
    statement: _Statement = attrs.Factory(_Statement)
    cursors: WeakSet[sqlite3.Cursor] = attrs.Factory(WeakSet)
    definitions: str | None = None
    """Of the views and triggers that may concatenate in a recursion. None until they are read."""
    has_row_factory: bool = False
    failure: Exception | None = None
    """Ends the call even if the application catches it: an `Abort`, or a failure of this replica."""

    def fail(self, error: Exception) -> NoReturn:
        self.failure = self.failure or error
        raise self.failure

    def charge(self, steps: int) -> None:
        self.steps_left -= steps
        if self.steps_left < 0:
            self.fail(Abort("the call exceeds max_steps: use an index, a LIMIT or several calls instead"))


class Connection(sqlite3.Connection):
    """Works only within `lent`. The machine's own statements go through `own`."""

    def __init__(self, path: str) -> None:
        super().__init__(path, isolation_level=None, check_same_thread=False, cached_statements=0)
        self._call: Call | None = None
        self._builtins: sqlite3.Connection | None = None
        """Has the time functions that are replaced on this one."""
        super().set_authorizer(self._authorize)
        super().set_progress_handler(self._tick, TICK_STEPS)
        # The authorizer sees neither a column's DEFAULT nor the arguments of a function.
        for name, reason in rules.REFUSED_FUNCTIONS.items():
            for count in rules.ARGUMENTS[name]:
                super().create_function(name, count, partial(self._refuse, reason))
        for name, count in rules.TIME_FUNCTIONS.items():
            super().create_function(name, count, partial(self._time, name), deterministic=True)

    def own(self, sql: str, *parameters: object) -> Any:
        """Run a statement without rules. Returns its first value, if any."""
        rows = self._own_rows(sql, *parameters)
        return rows[0][0] if rows else None

    def _own_rows(self, sql: str, *parameters: object) -> list[Any]:
        call, self._call = self._call, None
        try:
            return sqlite3.Cursor(self).execute(sql, parameters).fetchall()
        finally:
            self._call = call

    def own_script(self, sql: str) -> None:
        sqlite3.Cursor(self).executescript(sql)

    def release(self) -> None:
        if self._builtins is not None:
            self._builtins.close()
        super().close()

    @contextmanager
    def lent(self, call: Call) -> Iterator[None]:
        """Around the application's code, within a transaction. Its SQL errors become `Abort`."""
        self._call, length = call, self.getlimit(sqlite3.SQLITE_LIMIT_LENGTH)
        try:
            yield
        except Exception as error:
            if isinstance(error, sqlite3.ProgrammingError) or code_of(error) in WRONG_SQL:
                call.fail(Abort(str(error)))
            call.fail(error)
        finally:
            self._call, self.row_factory, self.text_factory = None, None, str
            super().setlimit(sqlite3.SQLITE_LIMIT_LENGTH, length)
            for cursor in call.cursors:
                cursor.close()
        if call.failure is not None:
            raise call.failure

    def _current(self) -> Call:
        if self._call is None:
            raise sqlite3.ProgrammingError("the connection works only within write and read")
        if self._call.failure is not None:
            raise self._call.failure
        return self._call

    # --- statements -------------------------------------------------------------------------------

    def _start(self, execute: Callable[[str, Any], object], sql: str, parameters: Any) -> None:
        call = self._current()
        is_outdated = call.definitions is None or not call.statement.actions.isdisjoint(rules.DEFINES)
        call.statement = statement = _Statement(sql)
        call.charge(PYTHON_STEPS)
        super().setlimit(sqlite3.SQLITE_LIMIT_LENGTH, VALUE_BYTES)
        if is_outdated and not call.is_read:
            call.definitions = self._step(self._concatenating_definitions)
        if self._step(rules.is_too_deep, sql):
            call.fail(Abort(f"the statement has over {rules.SELECTS_MAX} SELECTs: use several instead"))
        try:
            self._step(execute, sql, parameters)
        finally:  # INSERT OR FAIL keeps its first rows
            if call.failure is None and any(map(self._has_largest_rowid, statement.written)):
                call.fail(Abort(rules.LARGEST_ROWID))
        adds_column = statement.altered and "add" in sql.lower().split()
        if adds_column and (index := self._step(self.own, REDEFINED_INDEX, statement.altered)):
            call.fail(Abort(f"index {index} has this name as a string: use single quotes there instead"))

    def _step(self, method: Callable[..., Any], *arguments: object) -> Any:
        """Every error of SQLite passes here before the application can catch it."""
        call = self._current()
        try:
            return method(*arguments)
        except MemoryError as error:
            call.fail(error)
        except (sqlite3.Error, BufferError, OverflowError, TypeError, ValueError) as error:
            code, refusal = code_of(error), call.statement.refusal
            if code == sqlite3.SQLITE_READONLY and call.is_read:
                refusal = "a query cannot change the database: use a proposal instead"
            elif call.failure is not None or code not in (None, *WRONG_SQL):
                call.fail(error)
            if not self.in_transaction:  # OR ROLLBACK: further statements would each commit
                call.fail(Abort(refusal or str(error)))
            if refusal or code is None:
                raise sqlite3.ProgrammingError(refusal or str(error)) from None
            raise

    def _concatenating_definitions(self) -> str:
        rows = self._own_rows(WITH_DEFINITIONS)
        return " ".join(filter(rules.concatenates, (sql.decode(errors="replace") for (sql,) in rows))).lower()

    def _has_largest_rowid(self, table: str) -> bool:
        quoted = table.replace('"', '""')
        try:
            # A view may be endless. `_authorize` refuses it, by its `source`.
            return bool(self.own(f'SELECT 1 FROM "{quoted}" WHERE _rowid_ = 0x7fffffffffffffff'))
        except sqlite3.Error as error:
            if code_of(error) not in WRONG_SQL:  # otherwise it has no rowids
                self._current().fail(error)
            return False

    # --- what SQLite calls ------------------------------------------------------------------------

    def _authorize(
        self, action: int, first: str | None, second: str | None, schema: str | None, source: str | None
    ) -> int:
        if (call := self._call) is None:
            return sqlite3.SQLITE_OK if source is None else sqlite3.SQLITE_DENY
        statement, names = call.statement, ((first or "").lower(), (second or "").lower())
        statement.actions.add(action)
        refusal = rules.action_refusal(statement.sql, action, *names, schema)
        if action == sqlite3.SQLITE_PRAGMA:
            # ADD COLUMN tests its constraints with quick_check.
            may_differ = call.is_read or sqlite3.SQLITE_ALTER_TABLE in statement.actions
            refusal = refusal or rules.pragma_refusal(*names, may_differ=may_differ)
        elif action == sqlite3.SQLITE_FUNCTION and statement.actions.isdisjoint(rules.DEFINES_TABLE):
            refusal = rules.REFUSED_FUNCTIONS.get(names[1])  # only some versions ask about a DEFAULT
        elif action == sqlite3.SQLITE_RECURSIVE and call.definitions is not None:
            is_stored = source is not None and source.lower() in call.definitions  # the recursion's name
            statement.concatenates |= is_stored or rules.concatenates(statement.sql)
        elif action == sqlite3.SQLITE_ALTER_TABLE:
            statement.altered = second or ""
        if refusal:
            statement.refusal = refusal
            return sqlite3.SQLITE_DENY
        if action in rules.WRITES and first and first not in ("sqlite_master", "sqlite_temp_master"):
            statement.written.add(first)
        return sqlite3.SQLITE_OK

    def _tick(self) -> None:
        """An exception interrupts the statement."""
        if (call := self._call) is None:
            return
        call.charge(TICK_STEPS)
        if call.statement.concatenates:
            super().setlimit(sqlite3.SQLITE_LIMIT_LENGTH, PATH_BYTES)
        if call.is_read and time.thread_time() > call.began_s + READ_S:
            call.fail(Abort(f"the query takes over {READ_S:.0f} s: use an index or a LIMIT instead"))

    def _refuse(self, reason: str, *_: object) -> NoReturn:
        self._current().statement.refusal = reason
        raise ValueError(reason)

    def _time(self, name: str, *arguments: object) -> Any:
        self._current().charge(PYTHON_STEPS)
        if rules.reads_clock(name, arguments):
            self._refuse(f"this {name}() {rules.CLOCK}")
        if self._builtins is None:
            self._builtins = sqlite3.connect(":memory:", check_same_thread=False)
        return self._builtins.execute(
            f"SELECT {name}({','.join('?' * len(arguments))})", arguments
        ).fetchone()[0]

    # --- what the application calls ---------------------------------------------------------------

    def cursor(self, factory: object = sqlite3.Cursor) -> Cursor:  # type: ignore[override]  # only ours
        if factory is not sqlite3.Cursor:
            raise sqlite3.ProgrammingError("other cursors are not checked: use row_factory instead")
        cursor = super().cursor(Cursor)
        self._current().cursors.add(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Cursor:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Cursor:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> Cursor:
        return self.cursor().executescript(script)


def _refused(reason: str) -> property:
    def refuse(*_: object) -> NoReturn:
        raise sqlite3.ProgrammingError(reason)

    return property(refuse, refuse)


for _name in ("commit", "rollback", "close", "__enter__", "isolation_level", "autocommit"):
    setattr(Connection, _name, _refused(rules.TRANSACTION))
for _name in (
    *("create_function", "create_aggregate", "create_window_function", "create_collation", "total_changes"),
    *("set_authorizer", "set_progress_handler", "set_trace_callback", "setlimit", "setconfig", "interrupt"),
    *("enable_load_extension", "load_extension", "backup", "blobopen", "serialize", "deserialize"),
):
    setattr(Connection, _name, _refused(f"db.{_name} is not replicated: use plain SQL or Python instead"))


class Cursor(sqlite3.Cursor):
    connection: Connection

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        self.connection._start(super().execute, sql, parameters)
        call, columns = self.connection._current(), [each[0] for each in (self.description or ())[:3]]
        if columns == ["addr", "opcode", "p1"] and not call.is_read:  # the authorizer is not asked
            call.fail(Abort("EXPLAIN differs between replicas: use it in a query instead"))
        return self

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        self.connection._start(super().executemany, sql, parameters)
        return self

    def executescript(self, script: str, /) -> Self:
        """Unlike that of sqlite3, it stays within the transaction."""
        for statement in self.connection._step(list, rules.statements(script)):
            self.execute(statement).fetchall()
        return self

    def __next__(self) -> Any:
        call = self.connection._current()
        call.has_row_factory |= self.row_factory is not None
        factory, self.row_factory = self.row_factory, None
        try:
            row = self.connection._step(super().__next__)
        finally:
            self.row_factory = factory
        call.bytes_left -= OBJECT_BYTES * (1 + len(row))
        call.bytes_left -= sum(len(each) for each in row if isinstance(each, (str, bytes)))
        if call.bytes_left < 0:
            call.fail(Abort("the call fetches more than max_bytes: use a LIMIT and several calls instead"))
        return row if factory is None else factory(self, row)

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        return [*islice(self, None if size < 0 else size)]

    def fetchall(self) -> list[Any]:
        return [*self]
