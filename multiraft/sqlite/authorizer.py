"""Answers SQLite's authorizer by `rules.py`, and notes what a statement does. No I/O."""

from __future__ import annotations

import sqlite3
from typing import Final

from multiraft.database_errors import Abort
from multiraft.sqlite import rules
from multiraft.sqlite.call import Again, Call, Statement

_TABLE_IS_FIRST: Final = (*rules.WRITES, sqlite3.SQLITE_DELETE, sqlite3.SQLITE_DROP_TABLE)
_TABLE_IS_SECOND: Final = (sqlite3.SQLITE_ALTER_TABLE, sqlite3.SQLITE_CREATE_TRIGGER)
_OFF: Final = ("0", "off", "false", "no")


def authorize(
    call: Call, action: int, first: str, second: str, schema: str | None, source: str | None
) -> int:
    """`source` is the trigger, view or common table expression that the action is in."""
    statement, names = call.statement, (first.lower(), second.lower())
    is_pragma = action == sqlite3.SQLITE_PRAGMA
    if is_pragma and (first, schema) == ("data_version", "main") and first not in statement.sql.lower():
        return sqlite3.SQLITE_OK  # FTS5 asks for it
    statement.actions.add(action)
    statement.sets_flag |= is_pragma and names[0] in rules.FLAGS
    if call.is_read and action not in rules.READS and not call.modes.is_guarded:
        return call.deny(Again(is_guarded=True))
    if call.has_new_rules and (verdict := _newer_verdict(call, action, *names, source)) is not None:
        return verdict
    refusal = rules.action_refusal(statement.sql, action, *names, schema)
    if is_pragma:
        # ADD COLUMN tests its constraints with quick_check.
        may_differ = call.is_read or sqlite3.SQLITE_ALTER_TABLE in statement.actions
        refusal = refusal or rules.pragma_refusal(*names, may_differ=may_differ)
        statement.sets_version |= names[0] == "user_version" and bool(second)
    elif action == sqlite3.SQLITE_FUNCTION and statement.actions.isdisjoint(rules.DEFINES_TABLE):
        refusal = rules.REFUSED_FUNCTIONS.get(names[1])  # only some versions ask about a DEFAULT
    elif action == sqlite3.SQLITE_RECURSIVE and not call.is_read:
        is_stored = source is not None and source.lower() in call.concatenating  # the recursion's name
        statement.concatenates |= is_stored or rules.concatenates(statement.sql)
    if refusal:
        call.refusal = refusal
        return sqlite3.SQLITE_DENY
    if not statement.is_prepared:
        _note(statement, action, first, second, source)
    return sqlite3.SQLITE_OK


def _note(statement: Statement, action: int, first: str, second: str, source: str | None) -> None:
    if first in ("sqlite_master", "sqlite_temp_master"):
        return
    if action in _TABLE_IS_FIRST or action in _TABLE_IS_SECOND:
        statement.targets.add(rules.folded(first if action in _TABLE_IS_FIRST else second))
    if action in rules.WRITES:
        statement.written.add(rules.folded(first))
    if action == sqlite3.SQLITE_UPDATE:
        statement.updated.add((rules.folded(first), rules.folded(second)))
        statement.triggers_update |= source is not None
    elif action == sqlite3.SQLITE_READ:
        statement.read.add(rules.folded(first))
        statement.reads_values |= bool(second)
    elif action == sqlite3.SQLITE_CREATE_TABLE:
        statement.created = statement.created or rules.folded(first)
    elif action == sqlite3.SQLITE_ALTER_TABLE:
        statement.altered = second
    elif action == sqlite3.SQLITE_DROP_TABLE:
        statement.dropped = rules.folded(first)
    elif action == sqlite3.SQLITE_CREATE_INDEX:
        statement.new_index = first


def _newer_verdict(call: Call, action: int, first: str, second: str, source: str | None) -> int | None:
    """What queries and entries with a moment may do beside the rest. None leaves it to the older rules."""
    if action == sqlite3.SQLITE_FUNCTION:
        # Some versions ask about the DEFAULT of each column that is read, although they do not run it.
        is_used = source is not None or second in call.statement.sql.lower()
        is_known = second in rules.OF_MOMENT or (second in rules.COUNTERS and not call.is_read)
        return None if is_used and not is_known else sqlite3.SQLITE_OK
    if call.is_read:
        return None
    if action == sqlite3.SQLITE_SAVEPOINT:
        return sqlite3.SQLITE_OK
    if action == sqlite3.SQLITE_CREATE_VTABLE and second in rules.MODULES:
        return None if rules.RESERVED in call.statement.sql.lower() else sqlite3.SQLITE_OK
    if action == sqlite3.SQLITE_TRANSACTION:
        return _transaction(call, first)
    return _pragma(call, first, second) if action == sqlite3.SQLITE_PRAGMA else None


def _transaction(call: Call, word: str) -> int:
    """The call is one transaction already, so BEGIN and COMMIT only have to come in pairs."""
    if word == "rollback":
        return call.deny(Abort(rules.ROLLED_BACK))
    if call.has_begun == (word == "begin"):
        call.refusal = rules.UNPAIRED
        return sqlite3.SQLITE_DENY
    call.has_begun = word == "begin"
    return sqlite3.SQLITE_IGNORE


def _pragma(call: Call, name: str, argument: str) -> int | None:
    if name == "foreign_keys" and argument in _OFF:
        call.rebuild.is_declared = True
        return sqlite3.SQLITE_IGNORE if call.modes.keys_off else call.deny(Again(keys_off=True))
    # The first would forget the violations so far. The commit does what the second would do.
    if (name == "defer_foreign_keys" and argument in _OFF) or (name == "foreign_key_check" and not argument):
        return sqlite3.SQLITE_IGNORE
    return sqlite3.SQLITE_OK if name == "legacy_alter_table" else None
