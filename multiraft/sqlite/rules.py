"""Which SQL could make replicas differ or leave its database, and what to do instead. Pure.

These rules decide what a logged entry does, so a change to them is a change of the format.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Final

RESERVED: Final = "multiraft_"
SELECTS_MAX: Final = 1000
_QUOTED_OR_END: Final = re.compile(r"""'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^]]*]?|--.*|/\*(?s:.*?)(?:\*/|\Z)|;""")

CLOCK: Final = "reads the host's clock or time zone: pass the time as a parameter instead"
TRANSACTION: Final = "each call is one transaction: return to commit it, or raise Abort to undo it, instead"
OWN_TABLES: Final = f"names with {RESERVED} are reserved: use other tables instead"
LARGEST_ROWID: Final = "after the rowid 2**63 - 1 SQLite picks random ones: use a smaller key instead"

REFUSED_FUNCTIONS: Final = {
    name: f"{name}() {reason}"
    for names, reason in {
        "current_date current_time current_timestamp": CLOCK,
        "random randomblob": "differs between replicas: pass the value as a parameter instead",
        "last_insert_rowid": "is state of the connection: use RETURNING or cursor.lastrowid instead",
        "changes total_changes": "is state of the connection: use RETURNING or cursor.rowcount instead",
        "sqlite_version sqlite_source_id sqlite_compileoption_get sqlite_compileoption_used sqlite_offset "
        "fts5_source_id": "differs between hosts: pass the value as a parameter instead",
        "load_extension fts3_tokenizer": "changes the connection: compute the value in Python instead",
    }.items()
    for name in names.split()
}
ARGUMENTS: Final = {
    **dict.fromkeys(REFUSED_FUNCTIONS, (0,)),
    **dict.fromkeys(("randomblob", "sqlite_compileoption_get", "sqlite_compileoption_used"), (1,)),
    "sqlite_offset": (1,),
    "load_extension": (1, 2),
    "fts3_tokenizer": (1, 2),
}
"""As in SQLite: a schema that gives a function another number of arguments cannot be opened."""
TIME_FUNCTIONS: Final = {
    **dict.fromkeys(("date", "time", "datetime", "julianday", "unixepoch", "strftime"), -1),
    "timediff": 2,
}
"""With their numbers of arguments."""

SCHEMA_PRAGMAS: Final = (
    *("table_info", "table_xinfo", "index_list", "index_info", "index_xinfo"),
    *("foreign_key_list", "foreign_key_check"),
)
LOCAL_PRAGMAS: Final = ("integrity_check", "quick_check", "table_list", "page_count", "freelist_count")
"""They change nothing, but replicas may answer differently."""
LOCAL_TABLES: Final = ("dbstat", "sqlite_dbpage", "sqlite_stmt", "sqlite_memstat")

WRITES: Final = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE)
DEFINES_TABLE: Final = (sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_ALTER_TABLE)
DEFINES: Final = (*DEFINES_TABLE, sqlite3.SQLITE_CREATE_VIEW, sqlite3.SQLITE_CREATE_TRIGGER)
REFUSED_ACTIONS: Final = {
    sqlite3.SQLITE_TRANSACTION: TRANSACTION,
    sqlite3.SQLITE_SAVEPOINT: TRANSACTION,
    sqlite3.SQLITE_ATTACH: "ATTACH reaches other files: query that range through the cluster instead",
    sqlite3.SQLITE_DETACH: "nothing can be attached: query other ranges through the cluster instead",
    sqlite3.SQLITE_ANALYZE: "ANALYZE can give replicas different query plans: use INDEXED BY instead",
    sqlite3.SQLITE_CREATE_VTABLE: "virtual tables keep state on the connection: use ordinary tables instead",
}


def action_refusal(sql: str, action: int, first: str, second: str, schema: str | None) -> str | None:
    """Judge a call of SQLite's authorizer, whose names are in lower case here."""
    if action in REFUSED_ACTIONS:
        return REFUSED_ACTIONS[action]
    if schema == "temp" and action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_PRAGMA):
        return "temporary objects stay on one connection: use WITH or an ordinary table instead"
    if action != sqlite3.SQLITE_PRAGMA and (first.startswith(RESERVED) or second.startswith(RESERVED)):
        return OWN_TABLES
    if first in LOCAL_TABLES:
        return f"{first} differs between replicas: use your own tables instead"
    # The authorizer is not told of columns, new names and the targets of foreign keys.
    if action in DEFINES and RESERVED in sql.lower():
        return OWN_TABLES
    if action in DEFINES and re.search(r"\b_rowid_\b", sql.lower()):
        return "the name _rowid_ is reserved: use another one instead"
    return None


def pragma_refusal(name: str, argument: str, *, may_differ: bool) -> str | None:
    if name == "user_version" or name in (SCHEMA_PRAGMAS if argument else ("page_size",)):
        return None
    if name in (*SCHEMA_PRAGMAS, *LOCAL_PRAGMAS):
        return None if may_differ else f"PRAGMA {name} can differ between replicas: use it in a query instead"
    if name in ("foreign_keys", "defer_foreign_keys"):  # the second ends with the transaction
        is_on = argument in ("", "1", "on", "true", "yes")
        return None if is_on else "foreign keys are always enforced: use defer_foreign_keys = ON instead"
    return f"PRAGMA {name} is not replicated: leave it out, and use a table or user_version instead"


def statements(script: str) -> Iterator[str]:
    start = 0
    for token in _QUOTED_OR_END.finditer(script):
        if token[0] == ";" and sqlite3.complete_statement(statement := script[start : token.end()]):
            yield statement
            start = token.end()
    yield script[start:]


def is_too_deep(sql: str) -> bool:
    """Older versions of SQLite overflow the stack on a long chain of subqueries."""
    return len(sql) > SELECTS_MAX and _QUOTED_OR_END.sub("", sql).lower().count("select") > SELECTS_MAX


def concatenates(sql: str) -> bool:
    return bool(re.search(r"(?i)\|\||\b(printf|format|concat|concat_ws)\s*\(", sql))


def reads_clock(function: str, arguments: Sequence[object]) -> bool:
    """Whether this call of one of the `TIME_FUNCTIONS` depends on its host."""
    words = [*map(_word, arguments[1:] if function == "strftime" else arguments)]
    times = words if function == "timediff" else words[:1]
    return not times or bool({"now", "subsec", "subsecond"} & {*times} or {"localtime", "utc"} & {*words})


def _word(value: object) -> str:
    """As SQLite reads it: a blob counts as text, and a zero byte ends it."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    return text.partition("\0")[0].lower()
