"""What a client has been told of leaders, and which of their addresses have failed it. No I/O.

Any host serves any key, so a wrong or missing hint only costs a hop.
"""

from __future__ import annotations

from typing import Final

from multiraft.ranges.model.span_map import SpanMap

BYTES_MAX: Final = 8 << 20
"""After hints of this size the table starts again."""
SPAN_BYTES: Final = 160
"""The memory for a hint, besides its keys."""
PAUSE_S_MIN, PAUSE_S_MAX = 1.0, 30.0
"""An address that has failed is left alone for so long; twice as long each time that it fails again soon."""
SOON_S: Final = 10.0
FAILURES_MAX: Final = 1024
RECHECK_S: Final = 5.0


class Hints:
    """What hints have said about each key.

    Attributes:
        leaders: The client address of its leader; None means the host that the client dialled.
        replicas: Whether the dialled host has said that it has a replica.
    """

    def __init__(self) -> None:
        self.leaders, self.replicas, self._bytes = SpanMap[str | None](None), SpanMap(False), 0
        self._pauses: dict[str, tuple[float, float]] = {}
        """For each address, its last pause and when that ends."""
        self._recheck_at: float | None = None

    def learn(
        self, start: bytes, end: bytes | None, address: str | None, has_replica: bool | None = None
    ) -> None:
        if self._bytes > BYTES_MAX:
            self.leaders, self.replicas, self._bytes = SpanMap(None), SpanMap(False), 0
        size = SPAN_BYTES + len(start) + len(end or b"")
        if self.leaders.pieces(start, end) != [(start, end, address)]:
            self._bytes += size + len(address or "")
            self.leaders.set(start, end, address)
        if has_replica is not None and self.replicas.pieces(start, end) != [(start, end, has_replica)]:
            self._bytes += size
            self.replicas.set(start, end, has_replica)

    def stays(self, key: bytes, now: float) -> bool:
        """Whether a stale read goes to the dialled host, as the leader may be far away, or hung.

        Now and then one does although that host had no replica. Only its own hint can correct that.
        """
        if self.replicas.get(key):
            return True
        is_due = self._recheck_at is not None and now >= self._recheck_at
        if is_due or self._recheck_at is None:
            self._recheck_at = now + RECHECK_S
        return is_due

    def failed(self, address: str, now: float) -> None:
        pause_s, until = self._pauses.pop(address, (0.0, now))
        pause_s = min(max(PAUSE_S_MIN, 2 * pause_s * (now < until + SOON_S)), PAUSE_S_MAX)
        self._pauses[address] = pause_s, now + pause_s
        if len(self._pauses) > FAILURES_MAX:
            del self._pauses[next(iter(self._pauses))]

    def may_connect(self, address: str, now: float) -> bool:
        return address not in self._pauses or now >= self._pauses[address][1]
