"""Which SQL could make replicas differ or leave its database, and what to do instead. Pure.

These rules decide what a logged entry does, so a change to them is a change of the format. An entry without a
moment was logged by or beside a host of release 0.5, and keeps its rules. `authorizer.py` has what the others
may do besides. Entries of format 3 keep the rules of 0.6. The *revised* ones, for format 4, differ in tables
that are dropped and made again, in byte order marks, and in what a replaced function is charged.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final, TypeVar

from multiraft.sqlite.text import stored_calls, unquoted

T = TypeVar("T")

RESERVED: Final = "multiraft_"
SELECTS_MAX: Final = 1000
_UNSAFE_IN_SCHEMA: Final = re.compile(r"""\b(load_extension|fts3_tokenizer)["`\]]?\s*\(""")
"""Newer versions of SQLite cannot open a database that has these in a table."""
OR_REPLACE: Final = re.compile(r"\breplace\b(?!\s*\()")
UPDATE_OR_REPLACE: Final = re.compile(r"\bupdate\s+or\s+replace\b")
DUMP_ONLY: Final = re.compile(
    r'(?i)\s*(ANALYZE "?sqlite_(schema|master)|INSERT INTO "?sqlite_stat\d|PRAGMA writable_schema'
    r"|CREATE TABLE IF NOT EXISTS sqlite_sequence)\b"
)
"""What `executescript` leaves out of a dump: statistics are not replicated, and SQLite makes that table."""
DUMPED_VIRTUAL: Final = re.compile(r"(?i)\s*INSERT INTO sqlite_(schema|master)\b")

UPGRADE: Final = "works only once all hosts are upgraded"
CLOCK: Final = f"reads the clock, which {UPGRADE}: pass the time as a parameter instead"
TIME_ZONE: Final = "reads the host's time zone: use UTC, or an offset such as '+2 hours', instead"
ROLLED_BACK: Final = "ROLLBACK has undone the whole call. To undo a part, use a savepoint instead"
UNPAIRED: Final = "BEGIN and COMMIT must come in pairs, within one call: use one script or batch instead"
TRANSACTION: Final = "each call is one transaction: return to commit it, or raise Abort to undo it, instead"
KEYS_ARE_ON: Final = (
    f"switching foreign keys off {UPGRADE}, and only in a proposal. "
    "Wait instead: without that, DROP TABLE deletes the rows that refer to the table"
)
OWN_TABLES: Final = f"names with {RESERVED} are reserved: use other tables instead"
LARGEST_ROWID: Final = "after the rowid 2**63 - 1 SQLite picks random ones: use a smaller key instead"

REFUSED_FUNCTIONS: Final = {
    name: f"{name}() {reason}"
    for names, reason in {
        "current_date current_time current_timestamp": CLOCK,
        "random randomblob": f"{UPGRADE}: pass the value as a parameter instead",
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
CLOCK_FUNCTIONS: Final = {
    "current_date": slice(10),
    "current_time": slice(11, 19),
    "current_timestamp": slice(19),
}
"""With their parts of a date and time."""
OF_MOMENT: Final = (*CLOCK_FUNCTIONS, "random", "randomblob")
COUNTERS: Final = ("last_insert_rowid", "changes")
"""Each write begins by setting their values, so SQLite's own give the same on all replicas."""
MODULES: Final = ("fts5", "fts5vocab")
USES_MODULE: Final = re.compile(rf"""^[^(]*\busing\s+["'`[]?({"|".join(MODULES)})\b""")
NOW_WORDS: Final = ("now", "subsec", "subsecond")
ZONE_WORDS: Final = ("localtime", "utc")
_WORD_STARTS: Final = frozenset(each[:3] for each in (*NOW_WORDS, *ZONE_WORDS))
_NOW: Final = re.compile(f"(?i)['\"]({'|'.join(NOW_WORDS)})['\"]")
_CONSTANT: Final = re.compile(r"'([^']*)'|\?\d*|[:@$]\w+")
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
MIGRATES: Final = (
    *(*DEFINES_TABLE, sqlite3.SQLITE_DROP_TABLE, sqlite3.SQLITE_CREATE_VTABLE),
    *(sqlite3.SQLITE_CREATE_INDEX, sqlite3.SQLITE_REINDEX),
)
"""Their work grows with the database, and cannot be done in parts."""
_SELECTS: Final = (sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION)
READS: Final = frozenset((*_SELECTS, sqlite3.SQLITE_RECURSIVE))
CACHED: Final = frozenset((*_SELECTS, *WRITES, sqlite3.SQLITE_DELETE))
"""A statement with only these actions may be reused. The limit in a recursion depends on its steps."""
KEEP_SCHEMA: Final = (
    CACHED | READS | {sqlite3.SQLITE_SAVEPOINT, sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_PRAGMA}
)
FLAGS: Final = ("defer_foreign_keys", "legacy_alter_table")
REFUSED_ACTIONS: Final = {
    sqlite3.SQLITE_TRANSACTION: TRANSACTION,
    sqlite3.SQLITE_SAVEPOINT: TRANSACTION,
    sqlite3.SQLITE_ATTACH: "ATTACH reaches other files: query that range through the cluster instead",
    sqlite3.SQLITE_DETACH: "nothing can be attached: query other ranges through the cluster instead",
    sqlite3.SQLITE_ANALYZE: "ANALYZE can give replicas different query plans: use INDEXED BY instead",
    sqlite3.SQLITE_CREATE_VTABLE: "this virtual table is not replicated: use ordinary tables instead",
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
    if action in DEFINES_TABLE and (found := _UNSAFE_IN_SCHEMA.search(sql.lower())):
        return REFUSED_FUNCTIONS[found[1]]
    return None


def pragma_refusal(name: str, argument: str, *, may_differ: bool) -> str | None:
    if name == "user_version" or name in (SCHEMA_PRAGMAS if argument else ("page_size",)):
        return None
    if name in (*SCHEMA_PRAGMAS, *LOCAL_PRAGMAS):
        return None if may_differ else f"PRAGMA {name} can differ between replicas: use it in a query instead"
    if name in ("foreign_keys", "defer_foreign_keys"):  # the second ends with the transaction
        is_on = argument in ("", "1", "on", "true", "yes")
        return None if is_on else KEYS_ARE_ON
    return f"PRAGMA {name} is not replicated: leave it out, and use a table or user_version instead"


def folded(name: str) -> str:
    """SQLite ignores the case of names, but only in ASCII."""
    return name.encode().lower().decode()


def is_damage(finding: str) -> bool:
    """Of `integrity_check`. The other findings are about types, constraints and what was fed to FTS5."""
    return finding.startswith("***") or ("index" in finding and "FTS5" not in finding)


def is_too_deep(sql: str) -> bool:
    """Older versions of SQLite overflow the stack on a long chain of subqueries."""
    return len(sql) > SELECTS_MAX and unquoted(sql, "").count("select") > SELECTS_MAX


def concatenates(sql: str) -> bool:
    return bool(re.search(r"(?i)\|\||\b(printf|format|concat|concat_ws)\s*\(", sql))


def time_arguments(function: str, arguments: Sequence[T]) -> Sequence[T]:
    """Of a call of one of the `TIME_FUNCTIONS`, without its format and modifiers."""
    return arguments if function == "timediff" else arguments[function == "strftime" :][:1]


def may_read_host(function: str, arguments: Sequence[object]) -> bool:
    """A quick test for each row. False: the call neither `reads_clock` nor `reads_time_zone`."""
    for each in arguments:
        if each[:3].lower() in _WORD_STARTS if type(each) is str else type(each) is bytes:
            return True
    return len(arguments) <= (function == "strftime")


def reads_clock(function: str, arguments: Sequence[object]) -> bool:
    times = time_arguments(function, arguments)
    return not times or any(_word(each) in NOW_WORDS for each in times)


def reads_time_zone(function: str, arguments: Sequence[object]) -> bool:
    return any(_word(each) in ZONE_WORDS for each in arguments[function == "strftime" :])


class HostUse(IntEnum):
    """What SQLite's own time functions may read in a statement."""

    NONE = 0
    CLOCK_ONCE = 1
    """SQLite evaluates a constant call only once."""
    MORE = 2
    """The time zone, or the clock for each row."""


def host_use(sql: str, parameters: Iterable[object] = ()) -> HostUse:
    words = {_word(each) for each in parameters}
    if not words.isdisjoint(ZONE_WORDS):
        return HostUse.MORE
    use = HostUse(not words.isdisjoint(NOW_WORDS) or any(each in sql.lower() for each in CLOCK_FUNCTIONS))
    for name, arguments in stored_calls(sql, frozenset(TIME_FUNCTIONS), or_any=True):
        times = time_arguments(name, arguments)
        for each in arguments[len(times) + (name == "strftime") :]:
            if (found := _CONSTANT.fullmatch(each)) is None or _word(found[1]) in ZONE_WORDS:
                return HostUse.MORE
        if not times or any(map(_NOW.search, times)):
            is_constant = all(map(_CONSTANT.fullmatch, arguments))
            use = max(use, HostUse.CLOCK_ONCE if is_constant else HostUse.MORE)
    return use


def with_now(function: str, arguments: Sequence[object], now: str) -> list[object]:
    """The arguments of a call that `reads_clock`, with this time wherever they mean the present."""
    if function == "timediff":
        return [now if _word(each) in NOW_WORDS else each for each in arguments]
    at = int(function == "strftime")
    is_modifier = len(arguments) <= at or _word(arguments[at]) != "now"  # 'subsec' stays as one
    return [*arguments[:at], now, *arguments[at + (not is_modifier) :]]


def _word(value: object) -> str:
    """As SQLite reads it: a blob counts as text, and a zero byte ends it."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    return text.partition("\0")[0].lower()
