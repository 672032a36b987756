"""Finds the items that have expired, reading each row of an expiry index once.

Ranges that come from one split share an index, in which their rows alternate. If each range read it alone,
n ranges would read every row n times. So the range that reads also collects the keys of the others, and
moves their positions on. It never waits for them: a range whose keys do not fit into memory stays behind,
and reads from there when it has deleted those that it has.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import attrs
import trio

from multiraft.engine.groups.group import Group
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.requests.replica import machine_of
from multiraft.ranges.requests.tasks import Tasks
from multiraft.ranges.state.rows import KEY_AT, NUMBER, Row, Space, after

AHEAD_BYTES: Final = 32 << 20
"""Keys that a host collects before their ranges' turns. The second half is for ranges that have few."""
KEY_BYTES: Final = 48
"""The memory that a key takes besides its length."""
SHARED_READ_MAX: Final = 8
"""One read of a shared index covers this many entries' worth of rows at most: a few milliseconds."""
_END: Final = NUMBER.pack(TIME_MAX)


class Sweep:
    """One range's way through its expiry indexes, up to the time `now`."""

    def __init__(self, group: Group, machine: RangeMachine, now: int) -> None:
        self.group, self.machine, self.now = group, machine, now
        self.parts = machine.keys.parts
        self.earliest = machine.keys.next_moment
        """No item expired earlier when it began."""
        self.positions = {space.number: NUMBER.pack(self.earliest) for space in self.parts.spaces}
        """For each space, a moment and perhaps a key. The range's rows before that have been collected."""
        self.limit = NUMBER.pack(now + 1)
        """The first position that is not due."""
        self.keys: list[bytes] = []
        """Collected, and not yet deleted."""

    def is_done(self) -> bool:
        return not self.keys and min(self.positions.values()) >= self.limit

    def is_stale(self) -> bool:
        """Whether the range has been split, merged, restored or cleared since."""
        return self.machine.keys.parts is not self.parts


@attrs.define
class _Index:
    sweeps: dict[Sweep, None] = attrs.Factory(dict)
    reading: trio.Lock = attrs.Factory(trio.Lock)


class DueItems:
    """The running sweeps of a host."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._indexes: dict[int, _Index] = {}
        """By the number of their space."""
        self._bytes = 0
        """Of all collected keys."""

    def open(self, group: Group, machine: RangeMachine, now: int) -> Sweep:
        """Start where the last sweep ended: there can be thousands of deleted rows before."""
        sweep = Sweep(group, machine, now)
        machine.is_swept, machine.keys.next_moment = True, TIME_MAX  # a write meanwhile lowers it again
        for number in sweep.positions:
            if number not in self._indexes:
                self._indexes[number] = _Index()
            self._indexes[number].sweeps[sweep] = None
        return sweep

    def close(self, sweep: Sweep) -> None:
        keys = sweep.machine.keys
        reached = NUMBER.unpack_from(min(sweep.positions.values()))[0]
        keys.next_moment = min(keys.next_moment, sweep.earliest if sweep.keys else reached)
        sweep.machine.is_swept = False
        self.drop(sweep, len(sweep.keys))
        for number in sweep.positions:
            del self._indexes[number].sweeps[sweep]
            if not self._indexes[number].sweeps:
                del self._indexes[number]

    def drop(self, sweep: Sweep, count: int) -> None:
        """Its first keys are deleted."""
        self._bytes -= sum(KEY_BYTES + len(key) for key in sweep.keys[:count])
        del sweep.keys[:count]

    async def fill(self, sweep: Sweep, count: int) -> None:
        """Read until it has `count` keys, or all that are due. Raises: why the replica cannot be read."""
        for number in sweep.positions:
            while self._lacks(sweep, number, count):
                async with self._indexes[number].reading:
                    if self._lacks(sweep, number, count):
                        await self._read(sweep, Space.of(number), count)

    @staticmethod
    def _lacks(sweep: Sweep, number: int, count: int) -> bool:
        return len(sweep.keys) < count and sweep.positions[number] < sweep.limit and not sweep.is_stale()

    async def _read(self, reader: Sweep, space: Space, count: int) -> None:
        index, start = self._indexes[space.number], reader.positions[space.number]
        # Listed before the iterator is made: one that begins later may have rows that it does not show.
        sweeps = [each for each in index.sweeps if each.positions[space.number] >= start]
        rows = machine_of(reader.group).keys.rows.iterate(space.moments + start, after(space.moments))
        rows_max = count * min(len(sweeps), SHARED_READ_MAX)
        due, end = await self._tasks.in_thread(partial(_read_due, rows, reader.limit, rows_max))
        sweeps = [each for each in sweeps if each in index.sweeps and not each.is_stale()]
        sweeps.sort(key=lambda each: each.machine.span.start)
        stopped = self._hand_out(due, sweeps, space.number, reader, count)
        for each in sweeps:
            each.positions[space.number] = max(each.positions[space.number], stopped.get(each, end))

    def _hand_out(
        self, rows: Sequence[bytes], sweeps: Sequence[Sweep], number: int, reader: Sweep, count: int
    ) -> dict[Sweep, bytes]:
        """Give each key to its range. Returns the first position that a range has not taken, if any."""
        starts, stopped = [each.machine.span.start for each in sweeps], dict[Sweep, bytes]()
        for row in rows:
            position, key = row[KEY_AT:], row[KEY_AT + NUMBER.size :]
            if not (at := bisect_right(starts, key)):
                continue
            owner = sweeps[at - 1]
            if owner in stopped or position < owner.positions[number] or not owner.parts.has(row, key):
                continue
            room = AHEAD_BYTES if len(owner.keys) < 2 * count else AHEAD_BYTES // 2
            # The reader has its turn, and always gets enough for one entry.
            if position < owner.limit and (
                self._bytes < room or (owner is reader and len(owner.keys) < count)
            ):
                owner.keys.append(key)
                self._bytes += KEY_BYTES + len(key)
            else:
                stopped[owner] = position
        return stopped


def _read_due(rows: Iterator[Row], limit: bytes, rows_max: int) -> tuple[list[bytes], bytes]:
    """Rows before the position `limit`, and the position of the next one."""
    due: list[bytes] = []
    for row, _ in rows:
        if row[KEY_AT:] >= limit or len(due) == rows_max:
            return due, row[KEY_AT:]
        due.append(row)
    return due, _END
