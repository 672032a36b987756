"""What a client has been told of leaders, and which of their addresses have failed it. No I/O.

Any host serves any key, so a wrong or missing hint only costs a hop.
"""

from __future__ import annotations

from math import inf
from typing import Final

from multiraft.backoff import Backoff
from multiraft.span_map import SpanMap

BYTES_MAX: Final = 8 << 20
"""After hints of this size the table starts again."""
SPAN_BYTES: Final = 160
"""The memory for a hint, besides its keys."""
PAUSE_S_MIN, PAUSE_S_MAX = 1.0, 30.0
"""An address that has failed is left alone for so long; twice as long each time that it fails again soon."""
SOON_S: Final = 10.0
FAILURES_MAX: Final = 1024
RECHECK_S, RECHECK_GAP_S = 5.0, 0.25
"""Between two rechecks of one range, and between any two."""


class Hints:
    """What hints have said about each key.

    Attributes:
        leaders: The client address of its leader; None means the host that the client dialled.
        lacking: None if the dialled host has said that it has a replica, else where the key's range starts.
        has_leaders: False only if all keys go to the dialled host, so that calls need not look theirs up.
    """

    def __init__(self) -> None:
        self.leaders, self.lacking, self._bytes = SpanMap[str | None](None), SpanMap[bytes | None](b""), 0
        self.has_leaders = False
        self._pauses: dict[str, Backoff] = {}
        self._rechecked, self._rechecked_at = dict[bytes | None, float](), -inf
        self._due: dict[bytes | None, bytes] = {}
        """A key of each range that waits for its recheck, by the range's start, oldest first."""

    def _limit_memory(self) -> None:
        if self._bytes > BYTES_MAX:
            self.leaders, self.lacking, self._bytes = SpanMap(None), SpanMap(b""), 0
            self._rechecked, self._due = {}, {}

    def learn(
        self, start: bytes, end: bytes | None, address: str | None, has_replica: bool | None = None
    ) -> None:
        self._limit_memory()
        size = SPAN_BYTES + len(start) + len(end or b"")
        if not self.leaders.is_all(start, end, address):
            self._bytes += size + len(address or "")
            self.leaders.set(start, end, address)
            self.has_leaders = (self.leaders.get(b""), self.leaders.around(b"")) != (None, (b"", None))
        lacking = None if has_replica else start
        if has_replica is not None and not self.lacking.is_all(start, end, lacking):
            self._bytes += size
            self.lacking.set(start, end, lacking)

    def next_recheck(self, key: bytes, now: float) -> bytes | None:
        """Note a stale read that goes elsewhere. Returns a key to ask the dialled host about, if any."""
        start = self.lacking.get(key)
        if start not in self._due and now >= self._rechecked.get(start, -inf) + RECHECK_S:
            self._due[start] = key
            self._bytes += len(key)
            self._limit_memory()
        if not self._due or now < self._rechecked_at + RECHECK_GAP_S:
            return None
        key = self._due.pop(start := next(iter(self._due)))
        self._bytes -= len(key)
        self._rechecked[start] = self._rechecked_at = now
        return key

    def failed(self, address: str, now: float, *, is_brief: bool = False) -> None:
        """`is_brief`: a host that worked has fallen silent. A dead one fails its next connection too."""
        pauses = self._pauses[address] = self._pauses.pop(address, Backoff(PAUSE_S_MIN, PAUSE_S_MAX, SOON_S))
        if is_brief:
            pauses.reset()
        pauses.failed(now)
        if len(self._pauses) > FAILURES_MAX:
            del self._pauses[next(iter(self._pauses))]

    def may_connect(self, address: str, now: float) -> bool:
        return address not in self._pauses or now >= self._pauses[address].until
