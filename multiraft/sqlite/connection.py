"""The connection that an application gets. It enforces the rules, and limits the work of each call."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from itertools import islice
from operator import length_hint
from typing import Any, Final, NoReturn, Self

from multiraft.database_errors import Abort
from multiraft.runtime.asker import ASKER, Interrupted
from multiraft.sqlite import hazards, rebuilds, rules, text
from multiraft.sqlite.authorizer import authorize
from multiraft.sqlite.call import DATES_MAX, PYTHON_STEPS, TICK_STEPS, Again, Call, Statement
from multiraft.sqlite.codes import (
    SEARCH_INDEX,
    WRONG_SQL,
    WRONG_VALUE,
    code_of,
    is_search_mismatch,
    without_stale,
)
from multiraft.sqlite.schema import Schema

PAGE_BYTES: Final = 4096
PAGES_MAX: Final = (1 << 30) - 1
VALUE_BYTES: Final = 16 << 20
PATH_BYTES: Final = 64 << 10
"""Replaces it in a long recursion that concatenates. Around a cycle, that would copy terabytes."""
OBJECT_BYTES: Final = 48
"""Charged for each row and value that is fetched, beside its content."""
FETCHES_TOO_MUCH: Final = "the call fetches more than max_bytes: use a LIMIT and several calls instead"
CACHED_MAX: Final = 32
CACHED_BYTES: Final = 4096
"""Of a cached statement's text, and of its last parameters, which it keeps."""
MIGRATION_GROWTH: Final = 4
"""Beside `max_bytes`, a migration may add this multiple of the database's size."""
MIGRATION_STEPS: Final = 16
"""It gets this multiple of `max_steps` more for each `max_bytes` that the database has."""


class Connection(sqlite3.Connection):
    """Works only within `lend`. The machine's own statements go through `own`.

    Attributes:
        growth_bytes: The limit on pages allows at most so much growth. None: it may allow more.
        refuses_counters: `rules.COUNTERS` are replaced, for an entry without a moment. That is permanent.
    """

    def __init__(self, path: str, *, native_dates: bool = False) -> None:
        super().__init__(path, isolation_level=None, check_same_thread=False, cached_statements=0)
        self.growth_bytes: int | None = None
        self.refuses_counters = False
        self.schema = Schema(self.own_rows)
        self._call: Call | None = None
        self._builtins: sqlite3.Cursor | None = None
        """Its connection has the time functions that are replaced on this one."""
        self._cached: dict[tuple[str, bool, bool], Statement] = {}
        """The application's, least recently used first. sqlite3's own cache would skip the authorizer."""
        self._own_cached: dict[str, object] = {}
        super().set_authorizer(self._authorize)
        super().set_progress_handler(self._tick, TICK_STEPS)
        # The authorizer sees neither a column's DEFAULT nor the arguments of a function.
        for name in rules.REFUSED_FUNCTIONS.keys() - rules.COUNTERS:
            if not (native_dates and name in rules.CLOCK_FUNCTIONS):  # they must agree with 'now'
                self._replace(name)
        for name, count in () if native_dates else rules.TIME_FUNCTIONS.items():
            super().create_function(name, count, partial(self._time, name), deterministic=True)

    def _replace(self, name: str) -> None:
        for count in rules.ARGUMENTS[name]:
            super().create_function(name, count, partial(self._replaced, name))

    def own(self, sql: str, *parameters: object) -> Any:
        """Run a statement without rules. Returns its first value, if any."""
        rows = self.own_rows(sql, *parameters)
        return rows[0][0] if rows else None

    def own_rows(self, sql: str, *parameters: object) -> list[Any]:
        call, text_factory = self._call, self.text_factory
        self._call, self.text_factory = None, str
        try:
            return sqlite3.Cursor(self).execute(sql, parameters).fetchall()
        finally:
            self._call, self.text_factory = call, text_factory
            if parameters and sum(map(length_hint, parameters)) > CACHED_BYTES:
                self._own_cached.pop(sql, None)

    def own_definition(self, sql: str) -> None:
        """Create or drop a table of ours, within `lend`."""
        self._current().changes_connection = True
        self.own(sql)
        self._forget()

    def begin_batch(self) -> None:
        """Within `lend`: all statements of this call were fixed before it began, like those of a script."""
        self._current().is_in_script = True

    def own_script(self, sql: str) -> None:
        sqlite3.Cursor(self).executescript(sql)

    def limit_growth(self, growth_bytes: int | None) -> None:
        pages = (
            PAGES_MAX if growth_bytes is None else self.own("PRAGMA page_count") + growth_bytes // PAGE_BYTES
        )
        self.own(f"PRAGMA max_page_count = {min(pages, PAGES_MAX)}")
        self.growth_bytes = growth_bytes

    def enforce_keys(self, *, is_on: bool) -> None:
        """Between transactions."""
        self.own(f"PRAGMA foreign_keys = {is_on:d}")
        self._forget()

    def copy_to(self, other: Connection) -> None:
        """Replace all of the other database, in one transaction."""
        super().backup(other)

    def release(self) -> None:
        self._cached.clear()  # or the file would stay open
        self._own_cached.clear()
        if self._builtins is not None:
            self._builtins.connection.close()
        super().close()

    def _forget(self) -> None:
        """The schema or a pragma may have changed."""
        self._cached.clear()
        self.schema = Schema(self.own_rows)

    def lend(self, call: Call, hook: Callable[[Connection, Any], object], argument: object) -> object:
        """Call the application's code. Its SQL errors become `Abort`."""
        if not (call.has_new_rules or self.refuses_counters):
            self.refuses_counters = True
            for name in rules.COUNTERS:
                self._replace(name)
        self._call, length = call, self.getlimit(sqlite3.SQLITE_LIMIT_LENGTH)
        # A write is never interrupted, as all replicas must end it alike.
        if asker := call.is_read and ASKER.get():
            asker.set_interrupt(partial(self._interrupt, call))
        try:
            result = hook(self, argument)
        except Exception as error:
            if isinstance(error, sqlite3.ProgrammingError) or code_of(error) in WRONG_SQL:
                call.fail(Abort(str(error)))
            call.fail(error)
        finally:
            if asker:
                asker.set_interrupt(None)
            self._call, self.row_factory, self.text_factory = None, None, str
            super().setlimit(sqlite3.SQLITE_LIMIT_LENGTH, length)
            for each in call.cursors:
                if (cursor := each()) is not None:
                    cursor.close()
            call.statement = Statement()  # a traceback may keep the call
            if call.changes_connection:
                self._forget()
                self.own("PRAGMA legacy_alter_table = OFF")
        if call.failure is not None:
            raise call.failure
        if call.has_begun:
            raise Abort(rules.UNPAIRED)
        return result

    def _interrupt(self, call: Call) -> None:
        """In another thread. Between two ticks, steps on large values can take many seconds."""
        call.deny(Interrupted())
        super().interrupt()

    def _current(self) -> Call:
        if self._call is None:
            raise sqlite3.ProgrammingError("the connection works only within write and read")
        if self._call.failure is not None:
            raise self._call.failure
        return self._call

    # --- statements -------------------------------------------------------------------------------

    def _start(self, execute: Callable[[str, Any], object], sql: str, parameters: Any) -> None:
        call = self._current()
        call.refusal = None
        call.charge(PYTHON_STEPS)
        super().setlimit(sqlite3.SQLITE_LIMIT_LENGTH, VALUE_BYTES)
        if call.modes.has_native_dates and self._needs_replaced(call, sql, parameters):
            call.fail(Again(needs_replaced=True))
        key = sql, call.is_read, call.has_new_rules
        statement = self._cached.pop(key, None) if type(sql) is str else None
        call.is_tick_early = statement is not None
        if statement is not None:
            call.has_reused = True
        elif self._step(rules.is_too_deep, sql):
            call.fail(Abort(f"the statement has over {rules.SELECTS_MAX} SELECTs: use several instead"))
        else:
            statement = Statement(sql)
        call.statement = statement
        if call.modes.is_exact:  # reading this clock is a system call, in which threads often lose their core
            call.statement_began_s = time.thread_time()
        if not call.is_read:
            self._check(self._read_schema, call)
        try:
            self._step(execute, sql, parameters)
        finally:  # INSERT OR FAIL keeps its first rows
            if statement.actions <= rules.CACHED and self._may_cache(call, sql, parameters):
                self._cached[key] = statement
                if len(self._cached) > CACHED_MAX:
                    del self._cached[next(iter(self._cached))]
            else:
                statement.prepared = None
            if not call.is_read:
                self._after_write(call, statement)
        if call.changes_connection and (statement.created or statement.altered or statement.new_index):
            self._check(hazards.check_definition, self.own_rows, call, statement)

    def _needs_replaced(self, call: Call, sql: str, parameters: Any) -> bool:
        """SQLite's own time functions read the clock anew in each statement."""
        if type(parameters) not in (tuple, list, dict) or type(sql) is not str:
            return True
        values = parameters.values() if type(parameters) is dict else parameters
        use = max(self.schema.host_use, rules.host_use(sql, values))
        if use == rules.HostUse.CLOCK_ONCE and not call.has_read_clock:
            call.has_read_clock = True
            return False
        return use != rules.HostUse.NONE

    def _read_schema(self, call: Call) -> None:
        call.concatenating, call.schema_version = self.schema.concatenating, self.schema.version
        # FTS5 caches statements of its own.
        call.has_reused |= bool(self.schema.virtual) and not call.modes.is_exact

    @staticmethod
    def _may_cache(call: Call, sql: str, parameters: Any) -> bool:
        if call.modes.is_exact or call.modes.is_guarded or call.statement.prepared is None:
            return False
        if not call.statement.actions:  # if it reuses an empty one, sqlite3 raises the last error again
            return False
        if type(parameters) not in (tuple, list, dict) or type(sql) is not str or len(sql) > CACHED_BYTES:
            return False
        values = parameters.values() if type(parameters) is dict else parameters
        return sum(map(length_hint, values)) <= CACHED_BYTES

    def __call__(self, sql: str, /) -> Any:
        """sqlite3 prepares statements with this, as its own cache is off."""
        if (call := self._call) is None:
            return self._own_prepared(sql)
        statement = call.statement
        if statement.prepared is None:
            prepared = super().__call__(sql)
            statement.prepared, statement.is_prepared = prepared, True
            if not call.is_read:
                self._check(self._before_write, call, statement)
        return statement.prepared

    def _own_prepared(self, sql: str) -> object:
        if sql.startswith("PRAGMA"):  # some act while they are prepared
            return super().__call__(sql)
        prepared = self._own_cached[sql] = self._own_cached.pop(sql, None) or super().__call__(sql)
        if len(self._own_cached) > CACHED_MAX:
            del self._own_cached[next(iter(self._own_cached))]
        return prepared

    def _before_write(self, call: Call, statement: Statement) -> None:
        if parts := statement.targets & self.schema.search_parts:
            raise Abort(f"{min(parts)} belongs to an FTS5 table: change that one instead")
        if not call.modes.is_exact and any(_is_command(statement, each) for each in self.schema.virtual):
            raise Again(is_exact=True)
        if statement.concatenates and call.has_reused and (self.schema.virtual or call.has_several_cursors()):
            # The ticks of any open statement set its limit, and those of a reused one differ by replica.
            raise Again(is_exact=True)
        if not call.has_new_rules:  # no log of an earlier release has virtual tables
            return
        is_migration = statement.sets_version or not statement.actions.isdisjoint(rules.MIGRATES)
        if is_migration and not call.growth_bytes:
            size = self.own("PRAGMA page_count") * PAGE_BYTES
            call.growth_bytes = call.bytes_max + MIGRATION_GROWTH * size
            call.steps_max *= 1 + MIGRATION_STEPS * size // call.bytes_max
            self.limit_growth(call.growth_bytes)
        if statement.dropped:
            rebuilds.before_drop(self.own_rows, self.schema, call, statement.dropped)

    def _after_write(self, call: Call, statement: Statement) -> None:
        may_undo_change = call.changes_connection and sqlite3.SQLITE_SAVEPOINT in statement.actions
        may_define = not statement.actions <= rules.KEEP_SCHEMA
        if may_undo_change or statement.sets_flag or (may_define and self._has_new_schema(call)):
            call.changes_connection = True
            self._forget()
        if call.failure is None and (statement.written or may_define):
            self._check(self._check_written, call, statement)
        if call.failure is None and call.modes.keys_off and call.has_revised_rules:
            self._check(rebuilds.follow_rows, self.own_rows, self.schema, call, statement)
        call.clock_calls.clear()

    def _has_new_schema(self, call: Call) -> bool:
        """`CREATE TABLE IF NOT EXISTS` mostly changes nothing."""
        return call.failure is not None or call.schema_version != self._step(
            self.own, "PRAGMA schema_version"
        )

    def _check_written(self, call: Call, statement: Statement) -> None:
        for table in statement.written:
            if hazards.has_largest_rowid(self.own_rows, table):
                raise Abort(rules.LARGEST_ROWID)
        if not call.has_new_rules:
            return
        rebuilds.note(call, statement)
        if call.clock_calls:
            tables = statement.written if statement.actions <= rules.KEEP_SCHEMA else self.schema.stored_times
            hazards.check_stored_clock(self.own_rows, self.schema, call, sorted(tables))
        if statement.updated:
            hazards.check_replacement(self.own_rows, self.schema, statement)

    def _check(self, check: Callable[..., None], *arguments: object) -> None:
        """Whatever it raises ends the call."""
        call = self._current()
        try:
            check(*arguments)
        except Exception as error:
            call.fail(Abort(str(error)) if code_of(error) in WRONG_SQL else error)

    def _step(self, method: Callable[..., Any], *arguments: object) -> Any:
        """Every error of SQLite passes here before the application can catch it."""
        call = self._current()
        try:
            return method(*arguments)
        except MemoryError as raised:
            call.fail(raised)
        except WRONG_VALUE as raised:
            error = without_stale(raised)
            code, refusal = code_of(error), call.refusal
            if code == sqlite3.SQLITE_READONLY and call.is_read:
                refusal = "a query cannot change the database: use a proposal instead, as `execute` does"
            elif call.failure is not None or code not in (None, *WRONG_SQL):
                call.fail(error)
            if is_search_mismatch(error):
                call.fail(Abort(SEARCH_INDEX))
            if rebuilds.lacks_parent(call, error):
                call.fail(Again(keys_off=True))
            if not (call.is_read or self.in_transaction):  # OR ROLLBACK: further statements would each commit
                call.fail(Abort(refusal or str(error)))
            if refusal or code is None:
                raise sqlite3.ProgrammingError(refusal or str(error)) from None
            raise

    # --- what SQLite calls ------------------------------------------------------------------------

    def _authorize(
        self, action: int, first: str | None, second: str | None, schema: str | None, source: str | None
    ) -> int:
        if self._call is None:
            return sqlite3.SQLITE_OK if source is None else sqlite3.SQLITE_DENY
        return authorize(self._call, action, first or "", second or "", schema, source)

    def _tick(self) -> None:
        """An exception interrupts the statement."""
        if (call := self._call) is None:
            return
        call.tick()
        if call.statement.concatenates and call.statement.is_prepared:  # or `_before_write` has not seen it
            super().setlimit(sqlite3.SQLITE_LIMIT_LENGTH, PATH_BYTES)

    def _refuse(self, reason: str) -> NoReturn:
        self._current().refusal = reason
        raise ValueError(reason)

    def _replaced(self, name: str, *arguments: object) -> int | bytes | str:
        call = self._current()
        if name not in rules.OF_MOMENT or not call.has_new_rules:
            self._refuse(rules.REFUSED_FUNCTIONS[name])
        if name == "randomblob":
            [count] = arguments
            count = (
                count if type(count) is int else self._builtin("SELECT CAST(? AS INTEGER)", arguments) or 0
            )
            call.charge_function(count := min(max(count, 1), VALUE_BYTES + 1))
            return call.random_bytes(count)
        call.charge_function()
        if name == "random":
            return max(int.from_bytes(call.random_bytes(8), signed=True), 1 - 2**63)  # `abs` must work
        return call.now()[rules.CLOCK_FUNCTIONS[name]]

    def _time(self, name: str, *arguments: object) -> Any:
        """It runs for each row."""
        if (call := self._call) is not None:  # otherwise an own statement reads a generated column
            self._current().charge_function()
        if rules.may_read_host(name, arguments):
            arguments = self._without_host(name, arguments)
        elif call is not None and call.is_read and not call.modes.has_many_dates:
            call.dates += 1
            if call.dates > DATES_MAX:
                call.fail(Again(has_many_dates=True))
        return self._builtin(_selecting(name, len(arguments)), arguments)

    def _without_host(self, name: str, arguments: tuple[object, ...]) -> tuple[object, ...]:
        """The arguments of a time function, with the call's time in place of 'now'."""
        if rules.reads_time_zone(name, arguments):
            self._refuse(f"this {name}() {rules.TIME_ZONE}")
        if not rules.reads_clock(name, arguments):
            return arguments
        if not (call := self._current()).has_new_rules:
            self._refuse(f"this {name}() {rules.CLOCK}")
        if not call.is_read:
            call.note_clock_call(name, arguments)
        return (*rules.with_now(name, arguments, call.now()),)

    def _builtin(self, sql: str, arguments: tuple[object, ...]) -> Any:
        if self._builtins is None:
            self._builtins = sqlite3.connect(":memory:", check_same_thread=False).cursor()
        return self._builtins.execute(sql, arguments).fetchone()[0]

    # --- what the application calls ---------------------------------------------------------------

    def cursor(self, factory: object = sqlite3.Cursor) -> Cursor:  # type: ignore[override]  # only ours
        if factory is not sqlite3.Cursor:
            raise sqlite3.ProgrammingError("other cursors are not checked: use row_factory instead")
        cursor = super().cursor(Cursor)
        self._current().add_cursor(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Cursor:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Cursor:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> Cursor:
        return self.cursor().executescript(script)

    def rollback(self) -> NoReturn:
        if (call := self._current()).has_new_rules:
            call.fail(Abort(rules.ROLLED_BACK))
        raise sqlite3.ProgrammingError(rules.TRANSACTION)


@cache
def _selecting(function: str, count: int) -> str:
    return f"SELECT {function}({','.join('?' * count)})"


def _refused(reason: str) -> property:
    def refuse(*_: object) -> NoReturn:
        raise sqlite3.ProgrammingError(reason)

    return property(refuse, refuse)


for _name in ("commit", "close", "__enter__", "isolation_level", "autocommit"):
    setattr(Connection, _name, _refused(rules.TRANSACTION))
for _name in (
    *("create_function", "create_aggregate", "create_window_function", "create_collation", "total_changes"),
    *("set_authorizer", "set_progress_handler", "set_trace_callback", "setlimit", "setconfig", "interrupt"),
    *("enable_load_extension", "load_extension", "backup", "blobopen", "serialize", "deserialize"),
):
    setattr(Connection, _name, _refused(f"db.{_name} is not replicated: use plain SQL or Python instead"))


class Cursor(sqlite3.Cursor):
    connection: Connection

    def _plain(self, sql: str) -> str:
        return text.without_marks(sql) if self.connection._current().has_revised_rules else sql

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        sql = self._plain(sql)
        if _may_have_names(sql) and not isinstance(parameters, dict) and hasattr(parameters, "__getitem__"):
            sql, parameters = _for_sequence(sql, parameters)
        self.connection._start(super().execute, sql, parameters)
        call, columns = self.connection._current(), self.description
        # The authorizer is not asked about EXPLAIN.
        if not call.is_read and columns and [each[0] for each in columns[:3]] == ["addr", "opcode", "p1"]:
            call.fail(Abort("EXPLAIN differs between replicas: use it in a query instead"))
        return self

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        sql = self._plain(sql)
        sql, numbers, _ = text.numbered(sql) if _may_have_names(sql) else (sql, {}, 0)
        executemany = super().executemany

        def execute(sql: str, _: None) -> None:
            rows = map(partial(_by_number, numbers), parameters) if numbers else parameters
            if not text.has_returning(sql):
                executemany(sql, rows)
                return
            call = self.connection._current()
            statement = call.statement
            executemany(sql, ())  # it refuses what is no write
            for row in rows:  # sqlite3 would skip some, or fail
                latest, call.statement = call.statement, statement  # making the row may have run another one
                try:  # SQLite makes all changes before it returns the first row
                    sqlite3.Cursor(self.connection).execute(sql, row).close()
                finally:
                    call.statement = latest

        self.connection._start(execute, sql, None)
        return self

    def executescript(self, script: str, /) -> Self:
        """Unlike that of sqlite3, it stays within the transaction."""
        (call := self.connection._current()).is_in_script = True
        try:
            self._run_script(script, has_new_rules=call.has_new_rules)
        finally:
            call.is_in_script = False
        return self

    def _run_script(self, script: str, *, has_new_rules: bool) -> None:
        for statement in self.connection._step(list, text.statements(self._plain(script))):
            if not has_new_rules:
                self.execute(statement).fetchall()
            elif rules.DUMPED_VIRTUAL.match(statement):
                raise sqlite3.ProgrammingError(
                    "this dump has a virtual table: load the database's file instead"
                )
            elif not rules.DUMP_ONLY.match(statement):
                self.execute(text.without_unistr(statement)).fetchall()

    def __next__(self) -> Any:
        call = self.connection._current()
        call.has_row_factory |= self.row_factory is not None
        factory, self.row_factory = self.row_factory, None
        try:
            row = self.connection._step(super().__next__)
        finally:
            self.row_factory = factory
        _count_fetched(call, row)
        return row if factory is None else factory(self, row)

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        return [*islice(self, None if size < 0 else size)]

    def fetchall(self) -> list[Any]:
        if self.row_factory is not None:
            return [*self]
        rows: list[Any] = self.connection._step(self._fetch_rest)
        return rows

    def _fetch_rest(self) -> list[Any]:
        call, rows = self.connection._current(), []
        for row in iter(super().fetchone, None):
            _count_fetched(call, row)
            if call.failure is not None:  # another thread has interrupted it
                raise call.failure
            rows.append(row)
        return rows


def _count_fetched(call: Call, row: tuple[object, ...]) -> None:
    size = OBJECT_BYTES * (1 + len(row))
    for each in row:
        if isinstance(each, (str, bytes)):
            size += len(each)
    call.fetched_bytes += size
    if call.fetched_bytes > call.bytes_max:
        call.fail(Abort(FETCHES_TOO_MUCH))


def _is_command(statement: Statement, table: str) -> bool:
    """Such as `INSERT INTO f (f) VALUES ('rebuild')`. It depends on the options that FTS5 has read on this
    connection, and a rollback does not undo what it sets there."""
    if table not in statement.written or statement.updated:
        return False
    words = text.words(statement.sql)
    return words.count(table) > 1 and "'delete'" not in words


def _may_have_names(sql: object) -> bool:
    """Stored calls may bind a sequence to named parameters, which sqlite3 refuses."""
    return isinstance(sql, str) and any(mark in sql for mark in ":@$#")


def _for_sequence(sql: str, values: Any) -> tuple[str, Any]:
    """The statement and its parameters, in a form that sqlite3 takes.

    Columns are named after the statement's text, so that changes only if no dict can stand for the values.
    """
    numbered = text.numbered(sql)
    names = dict.fromkeys(name[1:] for name in numbered.numbers)
    with suppress(Exception):  # sqlite3 then says what is wrong with the values
        if 0 < len(names) == numbered.highest == len(values):
            return sql, {name: values[index] for index, name in enumerate(names)}
    return numbered.sql, values


def _by_number(numbers: dict[str, int], row: Any) -> Any:
    """For a statement whose names were replaced. sqlite3 looks `?1` up as "1"."""
    if not isinstance(row, dict):
        return row
    renamed = dict(row)
    for name, number in numbers.items():
        try:
            renamed[str(number)] = row[name[1:]]
        except LookupError:
            raise sqlite3.ProgrammingError(
                f"You did not supply a value for binding parameter {name}."
            ) from None
    return renamed


def _check_preparing() -> None:
    """The rules need to run between preparing a statement and its first step."""
    asked: list[str] = []

    class Probe(sqlite3.Connection):
        def __call__(self, sql: str, /) -> Any:
            asked.append(sql)
            return super().__call__(sql)

    with closing(Probe(":memory:", cached_statements=0)) as probe:
        probe.execute("SELECT 1").execute("SELECT 1")
    if len(asked) != 2:
        raise ImportError("multiraft.sqlite does not know how this version of Python prepares statements")


_check_preparing()
