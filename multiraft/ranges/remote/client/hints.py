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


class Hints:
    """`leaders` has the client address of each key's leader; None means the host that the client dialled."""

    def __init__(self) -> None:
        self.leaders, self._bytes = SpanMap[str | None](None), 0
        self._pauses: dict[str, tuple[float, float]] = {}
        """For each address, its last pause and when that ends."""

    def learn(self, start: bytes, end: bytes | None, address: str | None) -> None:
        if self.leaders.pieces(start, end) == [(start, end, address)]:
            return
        size = SPAN_BYTES + len(start) + len(end or b"") + len(address or "")
        if self._bytes + size > BYTES_MAX:
            self.leaders, self._bytes = SpanMap(None), 0
        self._bytes += size
        self.leaders.set(start, end, address)

    def failed(self, address: str, now: float) -> None:
        pause_s, until = self._pauses.pop(address, (0.0, now))
        pause_s = min(max(PAUSE_S_MIN, 2 * pause_s * (now < until + SOON_S)), PAUSE_S_MAX)
        self._pauses[address] = pause_s, now + pause_s
        if len(self._pauses) > FAILURES_MAX:
            del self._pauses[next(iter(self._pauses))]

    def may_connect(self, address: str, now: float) -> bool:
        return address not in self._pauses or now >= self._pauses[address][1]
