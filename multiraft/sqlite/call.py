"""One attempt at a `write` or `read`: its limits, its clock and its randomness.

A call must end alike on all replicas, whatever their connections did before. The first attempt reuses what
the connection has: prepared statements and its limit on pages. Where that could change the outcome, or where
a call needs something that is set only between transactions, it ends with `Again`.
"""

from __future__ import annotations

import sqlite3
import time
from datetime import datetime, timedelta
from hashlib import shake_128
from typing import Final, NoReturn
from weakref import ref

import attrs

from multiraft.database_errors import Abort
from multiraft.runtime.asker import ASKER, Interrupted
from multiraft.runtime.moment import FORMAT_REVISED, Moment, new_moment

TICK_STEPS: Final = 100_000
"""Steps of SQLite's virtual machine between two calls of the progress handler, which needs the GIL."""
PYTHON_STEPS: Final = 100
"""Charged for a statement or a replaced function, whose cost is mostly outside that machine."""
FUNCTION_STEPS: Final = 8
"""Charged instead for a function under the revised rules, so that a write can call several for each of a
million rows."""
DATES_MAX: Final = 500
"""So many calls of a replaced time function take about as long as opening a connection without them."""
CLOCK_CALLS_MAX: Final = 1000
"""Further ones are noted without their arguments."""
READ_S: Final = 10.0
"""CPU time for a query. Steps on large values are slow, and only a write has to do without a clock."""
SLOW_S: Final = 0.1
"""A query that takes more CPU time needs one of the host's turns for slow ones."""
EPOCH: Final = datetime(1970, 1, 1)


@attrs.frozen
class Modes:
    """How an attempt differs from the first."""

    is_exact: bool = False
    """It starts on a new connection and reuses no statement, so all replicas count its work alike."""
    is_guarded: bool = False
    """A query that does more than SELECT. SQLite itself then keeps it from writing."""
    has_many_dates: bool = False
    """A query that has called over `DATES_MAX` time functions."""
    needs_replaced: bool = False
    """Such a query that only the replaced functions can keep from the time zone, or to one time."""
    keys_off: bool = False
    """Foreign keys are checked at the end, and have no actions: see `rebuilds.py`."""
    drops_cascade: bool = False
    """It rebuilds no table, so DROP TABLE runs the actions of foreign keys."""

    @property
    def has_native_dates(self) -> bool:
        """The query gets SQLite's own time functions, which are ten times as fast and need no GIL."""
        return self.has_many_dates and not self.needs_replaced


FIRST: Final = Modes()


class Again(Exception):
    """The call is to be undone and repeated, with these fields of `Modes` changed."""

    def __init__(self, **changes: bool) -> None:
        super().__init__()
        self.changes = changes


@attrs.define
class Statement:
    """What the authorizer has seen of one statement. It is not asked about a cached one.

    Names of tables are `rules.folded`, but for `altered`.
    """

    sql: str = ""
    prepared: object = None
    is_prepared: bool = False
    """From then on, the authorizer sees only what SQLite runs inside of it."""
    actions: set[int] = attrs.Factory(set)
    written: set[str] = attrs.Factory(set)
    """Tables that it, its triggers and its foreign keys insert into or update."""
    updated: set[tuple[str, str]] = attrs.Factory(set)
    """Tables and columns."""
    read: set[str] = attrs.Factory(set)
    reads_values: bool = False
    """Unlike `SELECT count()`."""
    triggers_update: bool = False
    targets: set[str] = attrs.Factory(set)
    """Tables that it changes in any way, or defines a trigger on."""
    created: str = ""
    altered: str = ""
    dropped: str = ""
    new_index: str = ""
    sets_version: bool = False
    sets_flag: bool = False
    """It is a pragma that changes how SQLite prepares statements."""
    concatenates: bool = False
    """It has a recursion, and that may build ever longer text."""


@attrs.define
class Rebuild:
    """What tells a call that rebuilds a table from one that only drops it."""

    is_declared: bool = False
    """It has switched foreign keys off."""
    created: set[str] = attrs.Factory(set)
    copied: set[str] = attrs.Factory(set)
    """Tables from which it has selected rows into another."""
    has_copy: bool = False
    """A dropped table has a copy, as far as release 0.6 can tell."""
    renamed: set[str] = attrs.Factory(set)
    """The old and new names of tables."""
    has_spared: bool = False
    """It has dropped a table that others refer to, without the actions of their keys."""

    # The rest is only for the revised rules, in an attempt without foreign keys.
    orphans: dict[str, set[str]] = attrs.Factory(dict)
    """By table that is gone and has not got its rows back, the tables whose rows referred to it."""
    origins: dict[str, set[str]] = attrs.Factory(dict)
    """By table, those whose rows it has got, also by way of others."""
    similar: dict[str, set[str]] = attrs.Factory(dict)
    """By table that is gone, those that only their names make out as its copies."""
    refilled: set[str] = attrs.Factory(set)
    """Tables that it has inserted into since it last dropped them."""
    fetched: set[str] = attrs.Factory(set)
    """Tables whose rows the application may have."""
    samples: dict[str, list[dict[bytes, bytes]]] = attrs.Factory(dict)
    """By table that is gone, the first values of some columns, each by its row's key."""
    updated: set[tuple[str, str]] = attrs.Factory(set)
    """Tables and columns."""
    emptied: set[str] = attrs.Factory(set)
    """Tables that have lost all their references to one that is gone."""
    may_restore: bool = False
    """The rows of a dropped table are in another one, or the application may have them."""
    has_restored: bool = False
    """A table that was gone has got its rows back."""
    has_passive_key: bool = False
    """With foreign keys on, a DROP may fail."""


@attrs.define
class Call:
    """One attempt at a `write` or `read`."""

    is_read: bool
    steps_max: int
    bytes_max: int
    modes: Modes = FIRST
    moment: Moment | None = None
    """An entry without one keeps the rules of release 0.5. A query makes its own when it needs it."""
    steps: int = 0
    fetched_bytes: int = 0
    dates: int = 0
    """Calls of replaced time functions that have not read the clock."""
    has_read_clock: bool = False
    """An earlier statement may have, with SQLite's own functions."""
    growth_bytes: int = 0
    """By how much a migration may grow the file. 0: it is none."""
    has_reused: bool = False
    """A reused statement carries its count of steps over, so `steps` may be too high. It is never too low."""
    is_tick_early: bool = False
    """The current statement is reused, and has had no tick yet."""
    has_begun: bool = False
    """A BEGIN still lacks its COMMIT."""
    changes_connection: bool = False
    """It has changed the schema or a pragma, which may yet be undone."""
    has_row_factory: bool = False
    is_in_script: bool = False
    """No later statement can be given the rows of the current one."""
    schema_version: int = 0
    """Before the current statement."""
    concatenating: str = ""
    """`Schema.concatenating`, for the authorizer, which must not run SQL."""
    statement: Statement = attrs.Factory(Statement)
    statement_began_s: float = 0.0
    """Only in an exact attempt."""
    refusal: str | None = None
    """Of the current statement. SQLite replaces the error of a callback with a text of its own."""
    clock_calls: set[tuple[object, ...]] = attrs.Factory(set)
    """Time functions that have read the clock in the current statement, each with its arguments.
    `...` stands for any value."""
    rebuild: Rebuild = attrs.Factory(Rebuild)
    cursors: list[ref[sqlite3.Cursor]] = attrs.Factory(list)
    failure: Exception | None = None
    """Ends the call even if the application catches it: an `Abort`, `Again`, or a failure of this replica."""
    _cursors_max: int = 1024
    _draws: int = 0
    _now: str = ""
    _watched_at: int = TICK_STEPS
    _began_s: float = 0.0

    @property
    def has_new_rules(self) -> bool:
        return self.is_read or self.moment is not None

    @property
    def has_revised_rules(self) -> bool:
        return self.is_read or (self.moment is not None and self.moment.format >= FORMAT_REVISED)

    def add_cursor(self, cursor: sqlite3.Cursor) -> None:
        """Those that are gone are forgotten now and then, which is cheaper than a `WeakSet`."""
        if len(self.cursors) >= self._cursors_max:
            self.cursors = [each for each in self.cursors if each() is not None]
            self._cursors_max = max(self._cursors_max, 2 * len(self.cursors))
        self.cursors.append(ref(cursor))

    def has_several_cursors(self) -> bool:
        return sum(each() is not None for each in self.cursors) > 1

    def fail(self, error: Exception) -> NoReturn:
        self.failure = self.failure or error
        raise self.failure

    def deny(self, error: Exception) -> int:
        """`fail` without an exception, which SQLite drops in the authorizer."""
        self.failure = self.failure or error
        return sqlite3.SQLITE_DENY

    def charge(self, steps: int) -> None:
        self.steps += steps
        if self.is_read:
            if self.steps >= self._watched_at:
                self._watch()
        elif self.has_reused and self.steps > self.steps_max // 2:
            self.fail(Again(is_exact=True))
        if self.steps > self.steps_max:
            self.fail(Abort("the call exceeds max_steps: use an index, a LIMIT or several calls instead"))

    def charge_function(self, result_bytes: int = 0) -> None:
        steps = FUNCTION_STEPS + result_bytes // 16 if self.has_revised_rules else PYTHON_STEPS
        self.charge(min(steps, PYTHON_STEPS))

    def note_clock_call(self, name: str, arguments: tuple[object, ...]) -> None:
        if self.has_revised_rules and len(self.clock_calls) >= CLOCK_CALLS_MAX:
            arguments = (...,) * len(arguments)
        self.clock_calls.add((name, *arguments))

    def tick(self) -> None:
        if (
            self.is_read and self.is_tick_early
        ):  # a query is not repeated, so it gets the benefit of the doubt
            self.steps_max += TICK_STEPS
        self.is_tick_early = False
        self.charge(TICK_STEPS)

    def _watch(self) -> None:
        now_s, self._watched_at = time.thread_time(), self.steps + TICK_STEPS
        self._began_s = self._began_s or now_s
        if now_s > self._began_s + READ_S:
            self.fail(Abort(f"the query takes over {READ_S:.0f} s: use an index or a LIMIT instead"))
        if now_s > self._began_s + SLOW_S and (asker := ASKER.get()) and not asker.may_be_slow():
            self.fail(Interrupted())

    def now(self) -> str:
        """As SQLite writes it, in UTC."""
        if not self._now:
            self._now = (EPOCH + timedelta(milliseconds=self._moment().time_ms)).isoformat(
                " ", "milliseconds"
            )
        return self._now

    def random_bytes(self, count: int) -> bytes:
        self._draws += 1
        return shake_128(b"%b%d" % (self._moment().seed, self._draws)).digest(count)

    def _moment(self) -> Moment:
        if self.moment is None:
            assert self.is_read
            self.moment = new_moment(time.time_ns() // 1_000_000)
        return self.moment
