"""The retry policy for requests that a range has rejected. No I/O: `Proposer.check_retry` has the clock."""

from __future__ import annotations

from typing import Any, Final

import attrs

from multiraft.errors import MultiraftError, ProposalDropped
from multiraft.ranges.model.outcomes import (
    AGAIN,
    ALONE,
    BARRED,
    BLOCKED,
    REPLAYED,
    SLOW,
    STALE,
    WAITED,
    error_of,
)

LIMIT_S_MIN: Final = 1.0
STALE_MAX: Final = 5
"""Failed guards in a row before a write takes locks. One wrong forecast can cost three."""


@attrs.define
class Retry:
    """The rejections of one request so far. Time counts from the first one, or the first after `progress`.

    Attributes:
        timed_out: The error when the time is over.
        barred: The error when its id is barred. None if it is sent again with a new id.
        batched: It shares entries. `AGAIN` then follows another request's progress, and costs it no time.
        queued: It has met a lock, so it must wait at the leader.
        alone: It waits or takes long, so it must not hold up a batch.
        slow: As a write, its functions must run under locks, in a worker.
        settled: A reply was lost, and Settle found no receipt.
    """

    timed_out: type[MultiraftError] = ProposalDropped
    barred: type[MultiraftError] | None = None
    batched: bool = False
    queued: bool = False
    alone: bool = False
    settled: bool = False
    slow: bool = False
    _stale: int = 0
    _since: float | None = None

    def progress(self) -> None:
        """A part of the request was accepted."""
        self._since, self.queued, self._stale = None, False, 0

    def check(self, key: bytes, code: int, detail: Any, now: float, limit_s: float) -> None:
        """Return if the request is to be sent again. Otherwise raise the error for its caller."""
        assert code != REPLAYED, "that is a success"
        if code > REPLAYED:
            raise error_of(code, detail)
        if code == BARRED and self.barred is not None:
            raise self.barred("another request has aborted the transaction")
        self.queued |= code == BLOCKED
        self._stale = 0 if code == BLOCKED else self._stale + (code == AGAIN and detail == STALE)
        self.slow |= code == SLOW or self._stale >= STALE_MAX
        self.alone |= code == BLOCKED or self.slow or (code == AGAIN and detail == ALONE)
        self.settled |= code == BARRED and detail is None
        if code == AGAIN and self.batched and detail != WAITED:
            return
        if self._since is None:
            self._since = now
        limit_s = max(limit_s, LIMIT_S_MIN)
        if now > self._since + limit_s:
            raise self.timed_out(f"the range of key {key!r} did not accept the request within {limit_s:g} s")
