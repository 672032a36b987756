"""Indexes whose entries SQLite computes. Another version may round or format them differently."""

from __future__ import annotations

import sqlite3
from typing import Final

from multiraft.sqlite.text import quoted

COMPUTED_INDEXES: Final = """
SELECT DISTINCT i.name, i.partial
FROM sqlite_master t, pragma_index_list(t.name) i, pragma_index_info(i.name) c
WHERE t.type = 'table' AND t.rootpage AND (
    i.partial OR c.cid = -2 OR c.cid IN (SELECT cid FROM pragma_table_xinfo(t.name) WHERE hidden = 2)
)"""
"""Those with a condition, an expression or a virtual column."""


def rebuild_computed(db: sqlite3.Connection) -> None:
    """Raises: sqlite3.IntegrityError if the entries of a unique one now collide."""
    for index, _ in sorted(sqlite3.Cursor(db).execute(COMPUTED_INDEXES).fetchall()):
        sqlite3.Cursor(db).execute(f"REINDEX main.{quoted(index)}")
