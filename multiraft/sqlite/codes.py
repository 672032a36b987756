"""Which errors of SQLite are the fault of the SQL, and which are a failure of this replica."""

from __future__ import annotations

import sqlite3
from typing import Final

WRONG_SQL: Final = (
    *(sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG),
    *(sqlite3.SQLITE_RANGE, sqlite3.SQLITE_AUTH, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_ABORT),
)
"""Every replica gets these errors. LOCKED and ABORT come from a DROP or pragma while the same call reads."""
WRONG_VALUE: Final = (sqlite3.Error, BufferError, OverflowError, TypeError, ValueError)
"""What sqlite3 raises for a statement or a parameter."""

SEARCH_INDEX: Final = "an FTS5 table does not match its content: run its 'rebuild' command first"


def code_of(error: BaseException) -> int | None:
    """SQLite's primary result code. None if the error is Python's own."""
    code = getattr(error, "sqlite_errorcode", None)
    is_early_savepoint = code == sqlite3.SQLITE_BUSY and "statements in progress" in str(error)
    if is_early_savepoint or is_search_mismatch(error):
        return sqlite3.SQLITE_ERROR
    return None if code is None else code & 0xFF


def is_search_mismatch(error: BaseException) -> bool:
    """FTS5 reports damage if the application has not kept it in step with an external table."""
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_CORRUPT_VTAB


def without_stale(error: Exception) -> Exception:
    """If sqlite3 cannot bind a parameter, it puts the connection's last status on top of that error.

    The status depends on which statements were reused, so it differs between replicas. The error below it has
    never left sqlite3, and so has no traceback, unlike one that the application is handling.
    """
    below = error.__context__
    return below if isinstance(below, WRONG_VALUE) and below.__traceback__ is None else error
