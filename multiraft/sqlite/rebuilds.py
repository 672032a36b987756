"""Keeps the rows that refer to a table while that is rebuilt.

Migration tools change a column by copying its table, dropping the original and renaming the copy. With
foreign keys on, the DROP would delete or change all rows that refer to it. They can be switched off only
between transactions. So such a call is repeated without them, and they are checked at its end.

A call that merely drops the table is repeated once more, and then runs the keys' actions as SQLite does.

Release 0.6 noticed such a call only by rows that refer to nothing. There are none if the table is made again
with other rows that have the same keys. So the revised rules follow the rows from table to table, and a table
is rebuilt only if its own rows come back. Where that trail is lost, their values are compared. A call that
may be a rebuild, and yet would hand rows on to others, is refused.
"""

from __future__ import annotations

import re
import sqlite3
from collections import Counter
from itertools import pairwise, product, starmap
from typing import Final

from multiraft.database_errors import Abort
from multiraft.sqlite.call import Again, Call, Rebuild, Statement
from multiraft.sqlite.codes import WRONG_SQL, code_of
from multiraft.sqlite.rules import READS, RESERVED, folded
from multiraft.sqlite.schema import ForeignKey, Rows, Schema
from multiraft.sqlite.text import quoted, tokens, unquoted

SAMPLE_ROWS: Final = 1000
SAMPLE_CHARACTERS: Final = 40
SAMPLE_COLUMNS: Final = """
SELECT CAST(c.name AS BLOB), iif(k."to" IS NULL, c.pk = 1, lower(k."to") = lower(c.name)) AS is_key
FROM (SELECT 1 FROM sqlite_master WHERE rootpage AND lower(name) = ?1), pragma_table_info(?1) c, (
    SELECT "to" FROM pragma_foreign_key_list(?2) WHERE lower("table") = ?3 ORDER BY id, seq LIMIT 1
) k WHERE is_key OR c.dflt_value IS NULL ORDER BY is_key DESC, c.cid LIMIT 30"""
"""Of a table, beginning with the one that a child refers to. A default would be the same in other rows."""


def before_drop(rows: Rows, schema: Schema, call: Call, table: str) -> None:
    """`table` is in lower case. Raises: Again."""
    children = {key.child for key in schema.foreign_keys if key.parent == table}
    if call.modes.drops_cascade or not any(_has_rows(rows, each) for each in children - {table}):
        return
    if not call.modes.keys_off:
        raise Again(keys_off=True)
    rebuild = call.rebuild
    rebuild.has_spared = True
    tables = {each.table for each in schema.definitions if each.kind == "table" and not each.is_virtual}
    others = tables - schema.search_parts - {table}
    if table not in children:  # otherwise its copy refers to it too
        others -= children
    rebuild.has_copy |= table in rebuild.copied or any(_is_copy(rows, each, table) for each in others)
    if not call.has_revised_rules:
        return
    _orphan(rows, schema, rebuild, table, table)
    rebuild.refilled.discard(table)
    rebuild.may_restore |= table in rebuild.fetched
    for each in (name for name in others if not name.startswith(RESERVED)):
        origins = rebuild.origins.setdefault(each, set())
        if table not in origins and _is_copy(rows, each, table):
            if _is_copy(rows, each, table, by_name=False):
                origins.add(table)
            else:
                rebuild.similar.setdefault(table, set()).add(each)
        rebuild.may_restore |= table in origins


def _orphan(rows: Rows, schema: Schema, rebuild: Rebuild, table: str, now: str) -> None:
    """The table of this name is about to go, or has just been renamed to `now`."""
    keys = _used_keys(rows, schema, table)
    rebuild.has_passive_key |= not all(key.acts for key in keys)
    if keys:
        rebuild.orphans.setdefault(table, set()).update(key.child for key in keys)
        rebuild.samples.setdefault(table, _sample(rows, keys[0], now))


def follow_rows(rows: Rows, schema: Schema, call: Call, statement: Statement) -> None:
    """After each statement of an attempt without foreign keys, under the revised rules."""
    rebuild = call.rebuild
    origins = rebuild.origins
    rebuild.updated |= statement.updated
    if names := _renaming(statement):
        _follow_renaming(rows, schema, rebuild, *names)
    elif statement.dropped:
        origins.pop(statement.dropped, None)
    elif statement.actions <= READS and statement.reads_values and not call.is_in_script:
        rebuild.fetched |= _with_origins(rebuild, statement.read)
    elif sqlite3.SQLITE_INSERT in statement.actions:
        rebuild.refilled |= statement.written
        filled = statement.written | ({statement.created} - {""})
        found = _with_origins(rebuild, _sources(statement) - filled)
        for table in filled:
            origins.setdefault(table, set()).update(found)
            if not rebuild.fetched <= origins[table] and _binds_keys(rows, statement, table):
                origins[table] |= rebuild.fetched
    for table, children in [*rebuild.orphans.items()]:
        if sqlite3.SQLITE_DELETE in statement.actions and (changed := children & statement.targets):
            emptied = changed - {key.child for key in _used_keys(rows, schema, table)}
            rebuild.emptied |= emptied
            children -= emptied.difference(*origins.values())  # rows with a copy may come back
        is_restored = table in origins.get(table, ())
        rebuild.has_restored |= is_restored
        if is_restored or not children:
            del rebuild.orphans[table]


def _with_origins(rebuild: Rebuild, tables: set[str]) -> set[str]:
    """The name of a table that is gone now means another one."""
    return (tables - rebuild.orphans.keys()).union(*(rebuild.origins.get(each, ()) for each in tables))


def _binds_keys(rows: Rows, statement: Statement, table: str) -> bool:
    """Whether an INSERT has parameters, and does not leave the primary key to SQLite."""
    names = _names(statement.sql)
    if table not in names[:-1] or not re.search("[?:@$]", unquoted(statement.sql)):
        return False
    key = rows("SELECT CAST(lower(name) AS BLOB) FROM pragma_table_info(?) WHERE pk", table)
    return names[names.index(table) + 1] != "(" or all(_text(name) in names for (name,) in key)


def _sample(rows: Rows, key: ForeignKey, table: str) -> list[dict[bytes, bytes]]:
    """`table` is the parent's present name."""
    columns = rows(SAMPLE_COLUMNS, table, key.child, key.parent)
    if not (columns and columns[0][1]):
        return []
    names = [quoted(_text(name)) for name, _ in columns]
    values = ", ".join(f"CAST(lower(substr({each}, 1, {SAMPLE_CHARACTERS})) AS BLOB)" for each in names)
    found = rows(f"SELECT {values} FROM {quoted(table)} ORDER BY {names[0]}, {values} LIMIT {SAMPLE_ROWS}")
    return [{row[0]: row[at] for row in found} for at in range(len(names))]


def _is_same_column(old: dict[bytes, bytes], new: dict[bytes, bytes]) -> bool:
    """It must tell rows apart. A number that is the key does not, as SQLite hands those out again."""
    keys = old.keys() & new.keys()
    values = {old[key] for key in keys if old[key] and not (old[key] == key and key.isdigit())}
    return 2 * len(values) > len(keys) and all(old[key] == new[key] for key in keys)


def _text(name: bytes) -> str:
    return name.decode(errors="replace")


def _follow_renaming(rows: Rows, schema: Schema, rebuild: Rebuild, old: str, new: str) -> None:
    rebuild.origins[new] = rebuild.origins.pop(old, set()) | {old}
    if old in rebuild.created:
        rebuild.created.add(new)
    else:  # an earlier call may have made it as a copy, however its rows differ
        rebuild.origins[new].add(new)
    if old in rebuild.orphans:
        rebuild.orphans[new] = rebuild.orphans.pop(old)
    _orphan(rows, schema, rebuild, old, new)  # with legacy_alter_table, keys keep the old name


def _sources(statement: Statement) -> set[str]:
    """The authorizer is not always told what `INSERT INTO a SELECT * FROM b` reads."""
    if not re.search(r"(?i)\bselect\b", statement.sql):
        return statement.read
    found = _names(statement.sql)
    return statement.read | {name for word, name in pairwise(found) if word in ("from", ".")}


def _renaming(statement: Statement) -> tuple[str, str] | None:
    """The old and the new name of a table."""
    if not (statement.altered and re.search(r"\brename\s+to\b", unquoted(statement.sql))):
        return None
    return folded(statement.altered), _names(statement.sql)[-1]


def _names(sql: str) -> list[str]:
    return [folded(each) for each in tokens(sql) if each != ";"]


def note(call: Call, statement: Statement) -> None:
    """After a statement that writes."""
    rebuild = call.rebuild
    if statement.created:
        rebuild.created.add(statement.created)
    if sqlite3.SQLITE_SELECT in statement.actions and (statement.created or statement.written):
        rebuild.copied |= statement.read - statement.written
    rebuild.renamed.update(_renaming(statement) or ())


def _is_copy(rows: Rows, other: str, table: str, *, by_name: bool = True) -> bool:
    """A tool may send each step as a call of its own. Its copy has some of the same rows, and often a name
    like new_users. Taking another table for one only costs a refusal."""
    shared = rows(
        "SELECT name FROM pragma_table_info(?) INTERSECT SELECT name FROM pragma_table_info(?)", other, table
    )
    is_similar = by_name and (table in other or other in table)
    if len(shared) < (1 if is_similar else 2):
        return False
    columns = ", ".join(f"CAST({quoted(name)} AS TEXT)" for (name,) in shared)
    both = " INTERSECT ".join(f"SELECT {columns} FROM {quoted(each)}" for each in (other, table))
    is_twin = is_similar and _count(rows, other) == _count(rows, table) > 0
    return is_twin or bool(rows(f"{both} LIMIT 1"))


def lacks_parent(call: Call, error: BaseException) -> bool:
    """Whether a dump script has filled a table before creating the one it refers to, as `iterdump` does."""
    is_dump = call.has_begun and bool(call.rebuild.created)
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


def check_failure(call: Call) -> None:
    """After an `Abort`. Rows that a DROP should have deleted may have been in the way. Raises: Again."""
    if call.rebuild.orphans and not (_is_meant(call) or _may_rebuild(call.rebuild)):
        raise Again(keys_off=False, drops_cascade=True)


def _is_meant(call: Call) -> bool:
    """Whether the call itself has switched foreign keys off."""
    return call.rebuild.is_declared or call.modes.drops_cascade


def _may_rebuild(rebuild: Rebuild) -> bool:
    for table in rebuild.orphans.keys() & rebuild.similar:
        if table not in rebuild.refilled or rebuild.similar[table] & rebuild.origins.get(table, set()):
            return True
    return rebuild.has_restored or rebuild.may_restore or not rebuild.renamed.isdisjoint(rebuild.orphans)


def _only_drops(schema: Schema, call: Call, *, has_violations: bool) -> bool:
    rebuild = call.rebuild
    if call.has_revised_rules and not rebuild.has_spared:
        return False
    if has_violations and not (rebuild.has_copy or rebuild.renamed):
        return True
    if not call.has_revised_rules or _may_rebuild(rebuild):
        return False
    if rebuild.orphans:  # a table that stays away may live on under another name
        return not rebuild.renamed or rebuild.orphans.keys() <= {each.table for each in schema.definitions}
    # SQLite refuses to drop a table before those with passive keys to it. If these go too, that does no harm.
    return not rebuild.renamed and (has_violations or not rebuild.has_passive_key)


def _excuse(rows: Rows, schema: Schema, rebuild: Rebuild) -> None:
    """Forget the orphans that do no harm. Each of them refers to some row."""
    used = {table: _used_keys(rows, schema, table) for table in sorted(rebuild.orphans)}
    for table, keys in used.items():
        # A table that is just filled anew runs its actions, whatever its rows are.
        if _may_rebuild(rebuild) or rebuild.origins.get(table) or not any(key.acts for key in keys):
            pairs = product(rebuild.samples.get(table, ()), _sample(rows, keys[0], table))
            if any(starmap(_is_same_column, pairs)):
                rebuild.has_restored = True
                del rebuild.orphans[table]
    for table, keys in used.items():
        if _may_rebuild(rebuild) and all(_is_intended(rows, schema, rebuild, key) for key in keys):
            rebuild.has_restored = True
            rebuild.orphans.pop(table, None)


def _is_intended(rows: Rows, schema: Schema, rebuild: Rebuild, key: ForeignKey) -> bool:
    """Whether the call has set these references itself, or SQLite would keep them too."""
    is_new = key.child in rebuild.emptied and key.child not in rebuild.origins.get(key.child, ())
    if is_new or (key.child, folded(key.column)) in rebuild.updated:
        return True
    sql = "".join(each.sql for each in schema.definitions if (each.kind, each.table) == ("table", key.child))
    return not key.acts and ("deferred" in _names(sql) or bool(rows("PRAGMA defer_foreign_keys")[0][0]))


def check_keys(rows: Rows, schema: Schema, call: Call, added: Counter[str]) -> None:
    """At the end of an attempt without foreign keys, which has `added` violations. Raises: Abort, Again."""
    rebuild = call.rebuild
    if not _is_meant(call):
        rebuild.orphans = {
            name: each for name, each in rebuild.orphans.items() if _used_keys(rows, schema, name)
        }
        if not added:
            _excuse(rows, schema, rebuild)
        if _only_drops(schema, call, has_violations=bool(added)):
            raise Again(keys_off=False, drops_cascade=True)
        if rebuild.orphans and not added:
            table = min(rebuild.orphans)
            raise Abort(
                f"rows of {min(rebuild.orphans[table])} would refer to other rows of {table} than before. No "
                "ON DELETE action runs in a call that may rebuild a table. So delete the old rows in a call "
                "of their own, or begin with PRAGMA foreign_keys = OFF to keep those that refer to them"
            )
    if not added:
        return
    if min(added) in rebuild.created and not (rebuild.has_spared or rebuild.renamed):
        raise Abort(
            f"FOREIGN KEY constraint failed: rows of {min(added)} refer to nothing. If this script is a dump "
            "of a database that has such rows, give its file to `load` instead, which takes them"
        )
    raise Abort(
        f"FOREIGN KEY constraint failed: rows of {min(added)} would refer to nothing. No ON DELETE action "
        "runs in a call that rebuilds a table or switches foreign keys off. So run the steps of a rebuild "
        "all in one call, and delete rows in a call of their own"
    )


def _used_keys(rows: Rows, schema: Schema, table: str) -> list[ForeignKey]:
    """Those by which rows of other tables refer to this one."""
    return [
        key
        for key in schema.foreign_keys
        if key.parent == table != key.child
        and rows(f"SELECT 1 FROM {quoted(key.child)} WHERE {quoted(key.column)} NOT NULL LIMIT 1")
    ]


def _has_rows(rows: Rows, table: str) -> bool:
    return bool(rows(f"SELECT 1 FROM {quoted(table)} LIMIT 1"))


def _count(rows: Rows, table: str) -> int:
    return int(rows(f"SELECT count() FROM {quoted(table)}")[0][0])
