"""The last write of each slot of a connected client, so that a write applies once without a lasting record.

A client names a write by a *slot* and a time. It uses a slot for one write at a time, with rising times, as
NFSv4.1 sessions do. So a range needs one record for each slot, however many writes there were:

1. The record's own time is a repeat, and gets the stored result. An earlier time is refused.
2. Records of idle slots are forgotten. The *horizon* is the latest time among them, and refuses all up to it.
3. A record stands for all earlier writes of its slot, to any key. So a split copies it to both ranges.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from multiraft.ranges.model.outcomes import REPLAYED, REUSED, Rejected

if TYPE_CHECKING:
    from multiraft.ranges.machine.receipts import Pending

CLIENT: Final = 3
"""The kind of these records among those of receipts.py."""
HORIZON: Final = b""
"""The slot under which the horizon is stored."""


class Clients:
    """`records` has the time and the row number of each slot. Results are in the rows only."""

    __slots__ = ("_pending", "records")

    def __init__(self, pending: Pending) -> None:
        self._pending = pending
        self.records: dict[bytes, tuple[int, int]] = {}

    def check_unused(self, slot: bytes, time_us: int) -> None:
        """Raises: Rejected, with the stored result if this is a repeat."""
        last_us, row = self.records.get(slot, (0, 0))
        if time_us == last_us:
            raise Rejected(REPLAYED, self._pending._load(row)[-1])
        if time_us < last_us or time_us <= self.records.get(HORIZON, (0, 0))[0]:
            raise Rejected(REUSED, "the write is too old to tell whether it was applied")

    def remember(self, slot: bytes, time_us: int, stored: Sequence[Any] = ()) -> None:
        last_us, row = self.records.get(slot, (0, 0))
        if time_us > last_us:
            if row:
                self._pending._free.append(row)  # so that it is overwritten
            self.records[slot] = time_us, self._pending._store((CLIENT, slot, time_us, stored))

    def has_any(self, before_us: int) -> bool:
        return any(slot and time_us < before_us for slot, (time_us, _) in self.records.items())

    def forget(self, before_us: int) -> None:
        old = {slot: time_us for slot, (time_us, _) in self.records.items() if slot and time_us < before_us}
        for slot in old:
            self._pending._erase(self.records.pop(slot)[1])
        self.remember(HORIZON, max(old.values(), default=0))

    def rewind(self, time_us: int) -> None:
        """A horizon that wrong clocks have left in the future would refuse every write."""
        if self.records.get(HORIZON, (0, 0))[0] > time_us:
            self._pending._erase(self.records.pop(HORIZON)[1])
            self.remember(HORIZON, time_us)

    def stored(self) -> list[list[Any]]:
        """Slot, time and result of each record, in the same order on every replica."""
        return [self._pending._load(row)[1:] for _, (_, row) in sorted(self.records.items())]
