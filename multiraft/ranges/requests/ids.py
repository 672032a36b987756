"""The ids of a host's entries, and the receipts that it no longer needs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from multiraft.cluster.routing.range_map import RangeMap
from multiraft.engine.host.host import Host
from multiraft.ranges.model.commands import Body, Clear, DeleteSpan, Put, Write
from multiraft.ranges.model.spans import Span
from multiraft.types import GroupId

DROPS_MAX: Final = 64
"""Receipts that one entry drops."""
DROP_BYTES: Final = 17
DROPPING_MAX: Final = 1 << 16
"""Ranges with receipts to drop. Beyond that, the oldest are left to expire."""


class Ids:
    """Gives each entry an id, and has a range's next entry drop the receipts of its earlier ones.

    Every write passes through here, so this part of `Proposer` is a compiled base class.
    """

    def __init__(self, host: Host, ranges: RangeMap, process: bytes) -> None:
        """`process`: eight bytes that no other start of any host has."""
        self._host, self._ranges, self._process = host, ranges, process
        self._number = 0
        """The first half of the last id."""
        self.drops_max = min(DROPS_MAX, self._host.config.max_proposal_bytes // (8 * DROP_BYTES) + 1)
        self._drops: dict[GroupId, list[bytes]] = {}
        """By range, the ids whose receipts can go."""
        self._records: dict[GroupId, bytes] = {}
        """Ranges whose drops include a commit record, with its anchor."""

    def new_id(self, now: int = 0) -> bytes:
        """Ids increase, and follow the clock so that those of different hosts compare as ages."""
        self._number = max(self._number + 1, (now or self._host.now_ms()) * 1000)
        return self._number.to_bytes(8) + self._process

    def write_entry(
        self,
        group: GroupId,
        anchor: bytes,
        now: int,
        id_: bytes,
        requests: Sequence[Put | Clear | DeleteSpan | Body],
        streams: Sequence[int] | None = None,
        spans: Sequence[Span] | None = None,
    ) -> Write:
        """A WRITE that also drops this host's earlier receipts in `group`."""
        drops = self._drops.pop(group, [])
        if len(drops) > self.drops_max:
            drops, self._drops[group] = drops[: self.drops_max], drops[self.drops_max :]
        return Write(anchor, now, id_, drops, requests, streams, spans)

    def drop_later(self, anchor: bytes, id_: bytes, *, is_record: bool = False) -> None:
        """The outcome is known and all locks are resolved, so the next entry can drop the receipt."""
        group = self._ranges.find(anchor).group
        self._drops.setdefault(group, []).append(id_)
        if is_record:
            self._records[group] = anchor
        if len(self._drops) > DROPPING_MAX:
            del self._drops[next(iter(self._drops))]

    def idle_drops(self) -> list[Write]:
        """Entries that drop the commit records that no later write has dropped."""
        records, self._records, entries = self._records, {}, []
        for group, anchor in records.items():
            while group in self._drops:
                entries.append(self.write_entry(group, anchor, 0, self.new_id(), ()))
        return entries
