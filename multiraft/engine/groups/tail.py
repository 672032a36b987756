"""Reads a group's applied proposals back from its log.

Readers pull, so a slow one holds no memory and does not delay the compaction at a snapshot interval. Only the
log's budget spares what they are reading. Waiting readers are not pending work of the group, which can
therefore quiesce.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.members import Change
from multiraft.engine.groups.unions import Freeze, Thaw, Unite
from multiraft.entries import EntryReader
from multiraft.errors import EntriesCompacted, MembershipRejected, RangeChanged
from multiraft.messages import ConfChange
from multiraft.types import Entry, Index, keyed_entry

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group

PAGE_BYTES: Final = 256 << 10
PAGE_ENTRIES: Final = 1024
READ_TIMEOUTS: Final = 5
"""A reader that asks for no page in one or two periods of so many election timeouts does not keep up."""

Mark = Split | Unite | Freeze | Thaw


class Tail:
    """What the readers of one replica share.

    Attributes:
        waiting: Woken when the group applies entries or stops.
        marks: The splits and steps of merges in the log, by index. Current after `refresh`.
        ends: Where the keys ended before each split that this process applied. The entry does not say.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self.waiting = trio.lowlevel.ParkingLot()
        self.marks: dict[Index, Mark] = {}
        self.ends: dict[Index, bytes | None] = {}
        self._scanned = 0
        self._lowest: dict[int, Index] = {}
        """For the last two periods with reads, the lowest index after which one began."""

    @staticmethod
    def of(group: Group) -> Tail:
        if group.tail is None:
            group.tail = Tail(group)
        return group.tail

    def reshaped(self, index: Index, end: bytes | None) -> None:
        """The group's keys reached to `end` until the entry at `index`."""
        first = self._group.raft.log.first_index
        self.ends = {at: each for at, each in self.ends.items() if at >= first} | {index: end}

    def read_after(self, default: Index) -> Index:
        """The lowest index after which a reader has asked for entries of late."""
        since = self._period() - 1
        return min((index for period, index in self._lowest.items() if period >= since), default=default)

    def _note_read(self, after: Index) -> None:
        period = self._period()
        self._lowest[period] = min(after, self._lowest.get(period, after))
        if len(self._lowest) > 2:
            del self._lowest[min(self._lowest)]

    def _period(self) -> int:
        host = self._group.host
        return host.ticks // (READ_TIMEOUTS * host.config.election_ticks)

    async def wait(self, after: Index) -> None:
        """Return when an entry after this index is applied."""
        self._group.check_running()
        while self._group.applied <= after:
            await self.waiting.park()
            self._group.check_running()

    async def refresh(self) -> None:
        group, log = self._group, self._group.raft.log
        while True:
            await trio.lowlevel.checkpoint()
            group.check_running()
            first = max(self._scanned + 1, log.first_index)
            if first > group.membership.version:
                return
            self.marks = {index: mark for index, mark in self.marks.items() if index >= log.first_index}
            for run in log.runs(first, group.membership.version, PAGE_BYTES):
                self._scanned = run.last
                if run.kind and run.payloads[0]:
                    with suppress(MembershipRejected):  # Raft's own, or a forced one
                        change = Change.of(ConfChange.decode(run.payloads[0]))
                        if isinstance(mark := change.split or change.merging, Mark):
                            self.marks[run.last] = mark

    async def read(self, after: Index) -> tuple[list[Entry], Index]:
        """Return the next page, which may be empty, and the index that it reaches.

        Raises: EntriesCompacted, RangeChanged.
        """
        await self.refresh()
        group, log = self._group, self._group.raft.log
        if after < (start := log.first_index - 1):
            if group.meta.restored != (0, start) or log.term(start) != 1:
                raise EntriesCompacted(group.id, start)
            if after > 1:
                raise RangeChanged(f"index {after} is of a range that was dropped", group.id, None)
            return [], start  # a created range whose log is whole
        self._note_read(after)
        if after >= group.applied:
            return [], after
        at, mark = next((each for each in self.marks.items() if each[0] > after), (group.applied + 1, None))
        if at == after + 1:
            if isinstance(mark, Split | Unite):
                what = "split" if isinstance(mark, Split) else "merged with its neighbour"
                raise RangeChanged(f"group {group.id} was {what} at index {at}", group.id, at)
            return [], at
        last = min(at - 1, group.applied, after + PAGE_ENTRIES)
        if isinstance(mark, Thaw) or (mark is None and group.membership.frozen is not None):
            return [], last  # proposals to a frozen group reach no state machine
        runs = log.runs(after + 1, last, PAGE_BYTES)
        return [
            Entry(index, run.term, data)
            for run in runs
            if run.origin and not run.kind
            for index, data in enumerate(run.decoded(), run.first)
        ], runs[-1].last


class GroupEntries(EntryReader[Entry]):
    """See `Group.entries`."""

    def __init__(self, group: Group, after: Index) -> None:
        super().__init__(after)
        self._group = group

    async def _read(self) -> tuple[list[Entry], Index]:
        tail = Tail.of(self._group)
        await tail.wait(self._after)
        # A cluster wraps proposals in an envelope, which its wrapper of the machine removes.
        if (read_page := getattr(self._group.machine, "_read_log_page", None)) is None:
            return await tail.read(self._after)
        rows, reached = await read_page(self._group, tail, self._after)
        return [keyed_entry(*row) for row in rows], reached
