"""Keeps the rows that refer to a table while that is rebuilt.

Migration tools change a column by copying its table, dropping the original and renaming the copy. With
foreign keys on, the DROP would delete or change all rows that refer to it. They can be switched off only
between transactions. So such a call is repeated without them, and they are checked at its end.

A call that merely drops the table is repeated once more, and then runs the keys' actions as SQLite does.
"""

from __future__ import annotations

import re
import sqlite3
from collections import Counter

from multiraft.database_errors import Abort
from multiraft.sqlite.call import Again, Call, Statement
from multiraft.sqlite.codes import WRONG_SQL, code_of
from multiraft.sqlite.schema import Rows, Schema
from multiraft.sqlite.text import quoted, unquoted


def before_drop(rows: Rows, schema: Schema, call: Call, table: str) -> None:
    """`table` is in lower case. Raises: Again."""
    children = {key.child for key in schema.foreign_keys if key.parent == table}
    if call.modes.drops_cascade or not any(_has_rows(rows, each) for each in children - {table}):
        return
    if not call.modes.keys_off:
        raise Again(keys_off=True)
    tables = {each.table for each in schema.definitions if each.kind == "table" and not each.is_virtual}
    others = tables - schema.search_parts - {table}
    if table not in children:  # otherwise its copy refers to it too
        others -= children
    call.rebuild.has_copy |= table in call.rebuild.copied or any(
        _is_copy(rows, each, table) for each in others
    )


def note(call: Call, statement: Statement) -> None:
    """After a statement that writes."""
    rebuild = call.rebuild
    rebuild.has_created |= bool(statement.created)
    if sqlite3.SQLITE_SELECT in statement.actions and (statement.created or statement.written):
        rebuild.copied |= statement.read - statement.written
    rebuild.has_copy |= bool(statement.altered) and bool(
        re.search(r"\brename\s+to\b", unquoted(statement.sql))
    )


def _is_copy(rows: Rows, other: str, table: str) -> bool:
    """A tool may send each step as a call of its own. Its copy has some of the same rows, and often a name
    like new_users. Taking another table for one only costs a refusal."""
    shared = rows(
        "SELECT name FROM pragma_table_info(?) INTERSECT SELECT name FROM pragma_table_info(?)", other, table
    )
    if len(shared) < (1 if table in other or other in table else 2):
        return False
    columns = ", ".join(f"CAST({quoted(name)} AS TEXT)" for (name,) in shared)
    both = " INTERSECT ".join(f"SELECT {columns} FROM {quoted(each)}" for each in (other, table))
    is_twin = (table in other or other in table) and _count(rows, other) == _count(rows, table) > 0
    return is_twin or bool(rows(f"{both} LIMIT 1"))


def lacks_parent(call: Call, error: BaseException) -> bool:
    """Whether a dump script has filled a table before creating the one it refers to, as `iterdump` does."""
    is_dump = call.has_begun and call.rebuild.has_created
    is_first = not (call.modes.keys_off or call.modes.drops_cascade)
    return is_dump and is_first and str(error).startswith("no such table: main.")


def violations(rows: Rows, schema: Schema) -> Counter[str]:
    """By table, the rows that refer to nothing. A loaded file may have some."""
    found = Counter[str]()
    for table in sorted({key.child for key in schema.foreign_keys}):
        try:
            [(found[table],)] = rows("SELECT count() FROM pragma_foreign_key_check(?)", table)
        except sqlite3.Error as error:
            if code_of(error) not in WRONG_SQL:
                raise
            found[table] = _count(rows, table)  # they refer to columns that are no key
    return found


def check_keys(call: Call, added: Counter[str]) -> None:
    """At the end of an attempt without foreign keys, which has `added` violations. Raises: Abort, Again."""
    if not added:
        return
    if not (call.rebuild.is_declared or call.rebuild.has_copy or call.modes.drops_cascade):
        raise Again(keys_off=False, drops_cascade=True)
    raise Abort(
        f"FOREIGN KEY constraint failed: rows of {min(added)} would refer to nothing. No ON DELETE action "
        "runs in a call that rebuilds a table or switches foreign keys off. So run the steps of a rebuild "
        "all in one call, and delete rows in a call of their own"
    )


def _has_rows(rows: Rows, table: str) -> bool:
    return bool(rows(f"SELECT 1 FROM {quoted(table)} LIMIT 1"))


def _count(rows: Rows, table: str) -> int:
    return int(rows(f"SELECT count() FROM {quoted(table)}")[0][0])
