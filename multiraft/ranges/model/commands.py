"""The log entries of a range. docs/ranges-protocol.md explains the protocol.

An entry is a CBOR array `[2, kind, key, ...]`. A range that does not have `key` answers `NOT_MINE`.

    WRITE     now, id, drops, requests, streams, spans     `key` is the anchor
    PREPARE   now, id, anchor, coordinator, age, request, keys and spans to lock
    SETTLE    id
    RESOLVE   id, whether it committed
    CLOSE     id
    EXPIRE    now, ids of receipts, idempotency rows
    REWIND    now
    SWEEP     now, keys to delete if they have expired
    RETAIN    end, id, epoch, milliseconds                 `key` starts the span
    TRIM      now, the range's mark at that time

The requests in a WRITE are independent, and each is atomic. A request is `[key, value]`, where null deletes;
`[key]`, which clears the range; or the CBOR bytes of `[calls, checks, idempotency]`. `streams` numbers the
requests that must keep their order. `spans` makes the entry a Commit. A `now` of 0 leaves the time alone.

A Commit's request can end with the bytes that its calls may still write. In a PREPARE, the place of the
idempotency key can hold a chunk of something that fits no entry (machine/staging.py).

A replica stops at a format, kind or function that it does not know, because skipping the entry would make it
diverge. So new operands need a new kind. Format 1 is in legacy.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from multiraft.errors import MultiraftError
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.model.locks import Footprint

FORMAT: Final = 2
WRITE, PREPARE, SETTLE, RESOLVE, CLOSE, EXPIRE, REWIND, SWEEP, RETAIN, TRIM = range(10)

Call = Sequence[Any]
"""A function's name, a key and further arguments."""
Check = Sequence[Any]
"""A read that must still be valid: `[key, version]`, or `[start, end, mark, number of keys]`. The version of
a missing key is 0, or `-1 - mark` with the range's mark at the time of the read. `[key, 0, mark]` is a
watched key that must have been missing ever since `mark`."""


class UnknownCommand(MultiraftError):
    """An entry that other replicas can apply and this one cannot."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"the log has a command of a later version of multiraft or the application ({what}); restart "
            "this host with the version and the functions that the other hosts run"
        )


def footprint_of(
    calls: Sequence[Call], checks: Sequence[Check], functions: Mapping[str, AnyFunction]
) -> Footprint:
    """The keys that a request declares. Raises: UnknownCommand."""
    footprint = Footprint()
    points = footprint.points
    for check in checks:
        if len(check) < 4:
            points[check[0]] = False
        else:
            footprint.spans.append((check[0], check[1], False))
    for call in calls:
        function = functions.get(call[0])
        if function is None:
            raise UnknownCommand(f"function {call[0]!r}")
        points[call[1]] = not function.read_only or points.get(call[1], False)
    return footprint


def with_locks(footprint: Footprint, locks: Sequence[Any]) -> Footprint:
    """Add the keys and spans of a locking read. One that is wrapped in a list is shared."""
    for lock in locks:
        exclusive = type(lock) is bytes or len(lock) != 1
        each = lock if exclusive else lock[0]
        if type(each) is bytes:
            footprint.points[each] = exclusive or footprint.points.get(each, False)
        else:
            footprint.spans.append((each[0], each[1], exclusive))
    return footprint
