"""What a read does about the writes that are in flight. Between hosts, that is an age and a stale flag."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

YOUNGEST: Final = b"\xff"
"""The age of a request that aborts no other."""


class OnLock(Enum):
    IGNORE = auto()
    """A stale read. It needs no barrier either, and sees only the expiries that the log has recorded."""
    REJECT = auto()
    """As `BLOCKED`. The caller comes back with an age."""
    WAIT = auto()
    """On this replica, behind all others."""
    QUEUE = auto()
    """At the leader and by age, so that it cannot starve."""


class Mode(NamedTuple):
    on_lock: OnLock
    age: bytes = b""
    """Its place in the queue. Locks of this age are its transaction's own."""


STALE: Final = Mode(OnLock.IGNORE)
REJECTING: Final = Mode(OnLock.REJECT)
WAITING: Final = Mode(OnLock.WAIT, YOUNGEST)


def mode_of(age: bytes, stale: bool = False) -> Mode:
    if stale:
        return STALE
    return Mode(OnLock.QUEUE, age) if age else REJECTING
