"""Finds statements that SQLite accepts, but that leave replicas different or an index broken.

The authorizer cannot see these, so each is looked for after its statement, and undoes the whole call.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterable, Sequence
from typing import Final

from multiraft.database_errors import Abort
from multiraft.sqlite import rules, text
from multiraft.sqlite.call import Call, Statement
from multiraft.sqlite.codes import WRONG_SQL, code_of
from multiraft.sqlite.schema import BOOLEAN_TEXTS, Rows, Schema

REDEFINED_INDEX: Final = """
SELECT name FROM sqlite_master WHERE type = 'index' AND tbl_name = ?1 AND instr(lower(sql), (
    SELECT lower('"' || name || '"') FROM pragma_table_xinfo(?1) ORDER BY cid DESC LIMIT 1
)) > instr(sql, '(')"""
"""A "string" in an index comes to mean a new column of that name, and the index is then corrupt."""

RANDOM_COLUMN: Final = """
SELECT 1 FROM pragma_table_info(?1) fifth, pragma_table_info(?1) later
WHERE fifth.name GLOB '*:4' AND later.cid > fifth.cid
AND lower(rtrim(later.name, '0123456789')) = lower(rtrim(fifth.name, '4'))"""
"""SQLite names equal columns id, id:1 and so on up to id:4, and further ones with random numbers."""

INDEXED_COLUMN: Final = """
SELECT 1 FROM sqlite_master WHERE name = ?1 AND tbl_name = ?2
AND (instr(lower(substr(sql, instr(sql, '('))), lower(?3))
    OR (SELECT max(hidden) FROM pragma_table_xinfo(?2)))"""
"""A generated column may depend on it."""


class BrokenIndex(sqlite3.DatabaseError):
    """It is the statement's fault only if the database is intact once that is undone."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


def has_largest_rowid(rows: Rows, table: str) -> bool:
    try:
        # A view may be endless. The authorizer refuses it, by its `source`.
        return bool(rows(f"SELECT 1 FROM {text.quoted(table)} WHERE _rowid_ = 0x7fffffffffffffff"))
    except sqlite3.Error as error:
        if code_of(error) not in WRONG_SQL:
            raise
        return False  # it has no rowids


def check_definition(rows: Rows, call: Call, statement: Statement) -> None:
    """After a CREATE or ALTER. Raises: Abort."""
    if statement.altered:
        words = text.unquoted(statement.sql) if call.has_new_rules else statement.sql.lower()
        for (index,) in rows(REDEFINED_INDEX, statement.altered) if "add" in words.split() else ():
            raise Abort(f"index {index} has this name as a string: use single quotes there instead")
    if not call.has_new_rules:
        return
    is_copy = statement.created and sqlite3.SQLITE_SELECT in statement.actions
    if not is_copy and re.search(r"(?i)date|time|julianday|unixepoch", statement.sql):
        for name, arguments in text.stored_calls(statement.sql, frozenset(rules.TIME_FUNCTIONS)):
            values = [each[1:-1] if each.startswith("'") else None for each in arguments]
            if rules.reads_clock(name, values):  # on an empty table, SQLite would refuse only the rows
                raise Abort(f"an index or generated column would read the clock with {name}(): store a time")
    if is_copy and rows(RANDOM_COLUMN, statement.created):
        raise Abort("six columns have one name, so SQLite picks a random one: name them with AS instead")
    for table, column in rows(BOOLEAN_TEXTS) if statement.new_index else ():
        quoted = text.quoted(column)
        numbers = f"SELECT 1 FROM {text.quoted(table)} NOT INDEXED WHERE typeof({quoted}) = 'integer' LIMIT 1"
        if rows(INDEXED_COLUMN, statement.new_index, table, column) and rows(numbers):
            raise Abort(
                f"the default of {table}.{column} is not stored as text, which would break the index: "
                f"run UPDATE {text.quoted(table)} SET {quoted} = {quoted} first"
            )


def check_stored_clock(rows: Rows, schema: Schema, call: Call, tables: Iterable[str]) -> None:
    """SQLite could never find an index entry again that depends on the time. Raises: Abort.

    A replaced function cannot tell who calls it. So this reads a table, but only if one of its stored
    expressions looks like a call that has just read the clock.
    """
    for table in tables:
        for name, arguments in schema.stored_times.get(table, ()):
            if any(_may_be(each, name, arguments) for each in call.clock_calls):
                times = rules.time_arguments(name, arguments) or ["'now'"]
                tests = " OR ".join(f"lower(CAST(({each}) AS TEXT)) IN {rules.NOW_WORDS}" for each in times)
                if _finds(rows, f"SELECT 1 FROM {text.quoted(table)} WHERE {tests} LIMIT 1"):
                    raise Abort(
                        f"an index or generated column of {table} would read the clock with {name}(): "
                        "store a time instead of 'now'"
                    )


def _may_be(made: Sequence[object], name: str, arguments: Sequence[str]) -> bool:
    """Whether this call, a name and values, may come from that text."""
    if made[0] != name or len(made) != 1 + len(arguments):
        return False
    pairs = zip(arguments, made[1:], strict=True)
    return all(value in (each[1:-1], ...) for each, value in pairs if re.fullmatch("'[^']*'", each))


def _finds(rows: Rows, sql: str) -> bool:
    try:
        return bool(rows(sql))
    except sqlite3.Error as error:
        if code_of(error) not in WRONG_SQL:
            raise
        return True  # a generated column has asked for the time


def check_replacement(rows: Rows, schema: Schema, statement: Statement) -> None:
    """An UPDATE that replaces a row does not notice if deleting that one changes the updated row.

    Raises:
        BrokenIndex: The index then has entries for values that the row does not have.
    """
    bare = text.unquoted(statement.sql) if "replace" in statement.sql.lower() else ""
    # The OR REPLACE of an INSERT holds for the updates in its triggers too.
    replaces = bare and (rules.OR_REPLACE if statement.triggers_update else rules.UPDATE_OR_REPLACE).search(
        bare
    )
    exposed = {
        table
        for table, column in statement.updated
        if (replaces or table in schema.replacing_updates)
        and schema.deletion_returns_to(table)
        and schema.may_conflict(table, column)
    }
    for table in exposed:
        if any(map(rules.is_damage, _findings(rows, table))):
            raise BrokenIndex(f"an index of {table} is broken")


def _findings(rows: Rows, table: str) -> list[str]:
    try:
        return [finding for (finding,) in rows("SELECT * FROM pragma_integrity_check(?)", table)]
    except sqlite3.Error as error:
        if code_of(error) not in WRONG_SQL:
            raise
        raise Abort(f"the indexes of {table} cannot be checked: use DELETE and UPDATE instead") from None
