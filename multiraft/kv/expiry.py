"""Recovers a range whose time was advanced by a wrong clock."""

from __future__ import annotations

from itertools import islice, takewhile
from typing import Final

from multiraft.kv.commands import Operation, Refused
from multiraft.kv.keyspace import Keyspace
from multiraft.ranges.state.rows import KEY_AT, NUMBER

SKEW_MS: Final = 5000
"""A range further ahead than this is rewound. Two clocks that are not outliers can differ by 4 s."""
REWIND_KEYS: Final = 500
"""Keys deleted per entry. Part of the log format: all replicas must use the same number."""

EXPIRED_EARLY: Final = Refused(
    "UNKNOWN the command ran, but the key has already expired: a clock was ahead, or the command was delayed"
)

_EXPIRY_ARGUMENT: Final = {"put": 3, "expire": 2, "get_and_expire": 2}


def expires_early(operation: Operation, now: int, range_time: int) -> bool:
    """Whether the operation sets an expiry that is still to come at `now`, but has passed in the range."""
    at = _EXPIRY_ARGUMENT.get(operation[0], len(operation))
    return at < len(operation) and type(operation[at]) is int and now < operation[at] <= range_time


def rewind(keys: Keyspace, now: int) -> bool:
    """Set the range's time back to `now`. Returns False if that takes another entry."""
    if keys.time <= now:
        return True
    # Delete expired keys before the time goes back, or they would return.
    expired = _expired(keys, REWIND_KEYS + 1)
    for row in expired[:REWIND_KEYS]:
        keys.delete(row[KEY_AT + NUMBER.size :])
        keys.purged_before = _expiry(row)
    if len(expired) > REWIND_KEYS:
        return False
    keys.time = now
    return True


def _expired(keys: Keyspace, count: int) -> list[bytes]:
    """The first expired rows of the expiry index.

    Replicas batch entries differently, so the result must not depend on which rows are written yet.
    """
    stored = (row for row, _ in keys.by_moment(keys.purged_before) if row not in keys.writes)
    rows = list(islice(takewhile(lambda row: _expiry(row) <= keys.time, stored), count))
    prefixes = tuple(space.moments for space in keys.parts.spaces)
    for row, value in keys.writes.items():
        if value is not None and row.startswith(prefixes) and _expiry(row) <= keys.time:
            rows.append(row)
    return sorted(rows, key=lambda row: row[KEY_AT:])[:count]


def _expiry(row: bytes) -> int:
    return int(NUMBER.unpack_from(row, KEY_AT)[0])
