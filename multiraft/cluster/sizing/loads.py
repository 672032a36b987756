"""How busy the groups of a host are."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import trio

from multiraft.engine.host.host import Host
from multiraft.types import GroupId

SMOOTH: Final = 0.3
"""The weight of the last look."""
LEAST: Final = 0.05
"""Operations a second. What is below that, and does nothing more, is left out."""


class Loads:
    """Operations a second, by group. A mean over some looks, so that one burst means little."""

    def __init__(self, host: Host) -> None:
        self._tally = host.tally()
        self._looked_at = 0.0
        self.rates: Mapping[GroupId, float] = {}
        """Of the groups that were busy lately, whoever leads them."""
        self.reads: Mapping[GroupId, float] = {}
        """The reads among these. Each host counts those that it answers, and all writes."""

    def look(self) -> dict[GroupId, tuple[int, int]]:
        """Go on with the means. Returns writes and reads since the last look."""
        now, done = trio.current_time(), self._tally.look()
        span_s, self._looked_at = max(now - self._looked_at, 1e-3), now
        self.rates = _smoothed(self.rates, {group: sum(counts) / span_s for group, counts in done.items()})
        self.reads = _smoothed(
            self.reads, {group: reads / span_s for group, (_, reads) in done.items() if reads}
        )
        return done


def _smoothed(before: Mapping[GroupId, float], last: Mapping[GroupId, float]) -> dict[GroupId, float]:
    rates = {group: (1 - SMOOTH) * rate for group, rate in before.items()}
    for group, rate in last.items():
        rates[group] = rates.get(group, 0.0) + SMOOTH * rate
    return {group: rate for group, rate in rates.items() if rate >= LEAST or group in last}
