"""What the rules need to know of a database's schema."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from typing import Any, Final, NamedTuple

from multiraft.sqlite import rules, text

SEARCH_PARTS: Final = ("data", "idx", "content", "docsize", "config")
"""FTS5 keeps a table `T_data` and so on for each of its own."""

FOREIGN_KEYS: Final = """
SELECT CAST(m.name AS BLOB), CAST(k."table" AS BLOB), k.on_delete IN ('NO ACTION', 'RESTRICT'),
CAST(k."from" AS BLOB)
FROM sqlite_master m, pragma_foreign_key_list(m.name) k WHERE m.type = 'table' AND m.rootpage"""

BOOLEAN_TEXTS: Final = """
SELECT m.name AS owner, c.name AS field FROM sqlite_master m, pragma_table_info(m.name) c
WHERE m.type = 'table' AND m.rootpage AND lower(trim(c.dflt_value, '(+ )')) IN ('true', 'false')
AND c.type NOT LIKE '%int%' AND (c.type LIKE '%char%' OR c.type LIKE '%clob%' OR c.type LIKE '%text%')"""
"""Tables and columns. If such a column was added, SQLite 3.40 reads a number in the earlier rows. An update
makes it text without telling the index."""

FRAGILE_INDEXES: Final = f"""
SELECT i.name FROM ({BOOLEAN_TEXTS}), pragma_index_list(owner) i, pragma_index_info(i.name) c
WHERE c.name = field OR c.name IS NULL OR c.cid IN (SELECT cid FROM pragma_table_xinfo(owner) WHERE hidden)"""

UNIQUE_COLUMN: Final = """
SELECT 1 FROM pragma_table_xinfo(?1) WHERE hidden OR (pk AND lower(name) = ?2) UNION ALL
SELECT 1 FROM pragma_index_list(?1) i, pragma_index_info(i.name) c
WHERE i."unique" AND (i.partial OR c.name IS NULL OR lower(c.name) = ?2)"""
"""Generated columns and expressions may depend on any column."""

Rows = Callable[..., list[Any]]
"""Runs a statement without rules."""


class Definition(NamedTuple):
    kind: str
    name: str
    table: str
    """In lower case."""
    sql: str
    is_virtual: bool


class ForeignKey(NamedTuple):
    """Names are in lower case."""

    child: str
    parent: str
    acts: bool
    """Deleting a row of the parent changes the child."""
    column: str
    """Of the child, as it is written. A key with several columns is listed for each."""


class Schema:
    """Reads each fact once. The connection makes a new one whenever the schema may have changed."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows

    @cached_property
    def definitions(self) -> list[Definition]:
        columns = ", ".join(f"CAST({each} AS BLOB)" for each in ("type", "name", "lower(tbl_name)", "sql"))
        rows = self._rows(f"SELECT {columns}, type = 'table' AND NOT rootpage FROM sqlite_master")
        return [
            Definition(*(each.decode(errors="replace") for each in texts), bool(is_virtual))  # type: ignore[call-arg]
            for *texts, is_virtual in rows
            if texts[-1] is not None
        ]

    @cached_property
    def version(self) -> int:
        return int(self._rows("PRAGMA schema_version")[0][0])

    @cached_property
    def virtual(self) -> dict[str, str]:
        """The definitions of the virtual tables, by their names in lower case."""
        return dict(
            self._rows("SELECT lower(name), sql FROM sqlite_master WHERE type = 'table' AND NOT rootpage")
        )

    @cached_property
    def search_parts(self) -> set[str]:
        """The tables in which FTS5 keeps its state."""
        return {
            f"{name}_{part}"
            for name, sql in self.virtual.items()
            for part in SEARCH_PARTS
            if part != "content" or not re.search(r"(?i)\bcontent\s*=", sql)
        }

    @cached_property
    def concatenating(self) -> str:
        """The views and triggers that may concatenate in a recursion, in lower case."""
        found = self._rows(
            "SELECT CAST(sql AS BLOB) FROM sqlite_master "
            "WHERE type IN ('view', 'trigger') AND instr(lower(sql), 'with')"
        )
        return " ".join(
            filter(rules.concatenates, (sql.decode(errors="replace") for (sql,) in found))
        ).lower()

    @cached_property
    def stored_times(self) -> dict[str, list[tuple[str, list[str]]]]:
        """By table, the time functions in its indexes and generated columns, with their arguments."""
        found = defaultdict[str, list[tuple[str, list[str]]]](list)
        names = frozenset(rules.TIME_FUNCTIONS)
        for each in self.definitions:
            if each.kind in ("table", "index") and not each.is_virtual:
                found[each.table] += text.stored_calls(each.sql, names)
        return {table: calls for table, calls in found.items() if calls}

    @cached_property
    def host_use(self) -> rules.HostUse:
        """Of its views. SQLite itself keeps indexes and generated columns from the host."""
        views = [each.sql for each in self.definitions if each.kind == "view"]
        return max(map(rules.host_use, views), default=rules.HostUse.NONE)

    @cached_property
    def foreign_keys(self) -> list[ForeignKey]:
        return [
            ForeignKey(
                child.lower().decode(),
                parent.lower().decode(),
                not is_passive,
                column.decode(errors="replace"),
            )
            for child, parent, is_passive, column in self._rows(FOREIGN_KEYS)
        ]

    @cached_property
    def replacing_updates(self) -> set[str]:
        """Has the tables in which an UPDATE may replace rows without saying so, among other words."""
        found = set[str]()
        having = (
            "SELECT lower(tbl_name), CAST(sql AS BLOB) FROM sqlite_master WHERE instr(lower(sql), 'replace')"
        )
        for table, encoded in self._rows(having):
            bare = text.unquoted(sql := encoded.decode(errors="replace"))
            if re.search(r"\bon\s+conflict\s+replace\b", bare):
                found.add(table)
            elif rules.UPDATE_OR_REPLACE.search(bare):  # in a trigger
                found.update(text.words(sql))
        return found

    def may_conflict(self, table: str, column: str) -> bool:
        """Whether an update of this column can violate a unique key."""
        return column == "rowid" or bool(self._rows(UNIQUE_COLUMN, table, column))

    def deletion_returns_to(self, table: str) -> bool:
        """Whether deleting a row may change that same table, through foreign keys or their triggers."""
        reached, parents = set[str](), {table}
        while parents:
            parents = {key.child for key in self.foreign_keys if key.acts and key.parent in parents} - reached
            reached |= parents
        triggers = [each.sql for each in self.definitions if each.kind == "trigger" and each.table in reached]
        return table in reached or any(table in text.words(sql) for sql in triggers)
