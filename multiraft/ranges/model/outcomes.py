"""What a range answers to a request.

An outcome is null for a put, the CBOR bytes of the results, or `[code, detail]` if the request was rejected.
"""

from __future__ import annotations

from typing import Any, Final

from multiraft import database_errors as errors
from multiraft.errors import MultiraftError
from multiraft.ranges.model.timing import Late
from multiraft.values import loads

# Rejections after which the sender tries again.
MOVED: Final = 0
"""A key is outside the range. Detail: the range's group, start and end."""
BLOCKED: Final = 1
"""It conflicts with a lock."""
AGAIN: Final = 2
"""It is behind another rejected request, or the entry has done enough work. Detail: one below, or null."""
STALE: Final = "stale"
"""The leader has not run the calls on the state that they met."""
ALONE: Final = "alone"
"""A function has read a version that later writes of the same entry would share."""
WAITED: Final = "waited"
"""The entry was not proposed, because it has had to wait for a leader: its caller may have given up."""
BARRED: Final = 3
"""The id has a tombstone or is not above the horizon. Detail: the horizon."""
AHEAD: Final = 4
"""The range's time is far ahead of the entry's. Detail: that time."""
SLOW: Final = 5
"""The request needs a task: it is long, or keys have to expire before a read. Detail: those keys."""

# Final rejections.
REPLAYED: Final = 6
"""The idempotency key is known. Detail: the stored result."""
CHANGED, ABORTED, FAILED, TOO_LARGE, REUSED, TIMED_OUT, UNKNOWN_FUNCTION, LATE = range(7, 15)

APPLIED, BARRED_NOW, BARRED_EARLIER, FORGOTTEN = range(4)
"""Verdicts of SETTLE. FORGOTTEN: the id is at or below the horizon, so its receipt may have expired."""

_ERRORS: Final[dict[int, type[MultiraftError]]] = {
    FAILED: errors.FunctionFailed,
    TOO_LARGE: errors.TransactionTooLarge,
    REUSED: errors.IdempotencyError,
    TIMED_OUT: errors.Conflict,
    UNKNOWN_FUNCTION: errors.UnknownFunction,
    LATE: Late,
}


class Rejected(Exception):
    """A request changed nothing."""

    def __init__(self, code: int, detail: Any = None) -> None:
        self.code = code
        self.detail = detail

    @property
    def outcome(self) -> list[Any]:
        return [self.code, self.detail]


def code_of(outcome: object) -> int | None:
    """The code of a rejection, or None for a success."""
    return outcome[0] if type(outcome) is list else None


def error_of(code: int, detail: Any) -> MultiraftError:
    """The exception for a final rejection."""
    if code == ABORTED:
        return errors.Abort(loads(detail))
    if code == CHANGED:
        return errors.WatchConflict(f"key {detail!r} has changed")
    return _ERRORS[code](detail)
