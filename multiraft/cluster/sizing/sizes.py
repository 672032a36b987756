"""How large the groups are that a host leads, and where their middle is.

A sample of a group's keys costs little, and is taken whenever the group may have changed. But it misses a few
heavy keys among many light ones, or meets one and takes all for as heavy. So nothing divides or unites by a
sample alone. The group is *weighed* first: its rows are read, piece by piece, up to twice the limit.

An application's own state machine is asked through its size hooks instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import accumulate, islice
from math import inf
from typing import Final, cast

import attrs
import trio

from multiraft.cluster.machine.machines import Divisible, Guarded, SizeQuery
from multiraft.cluster.machine.standing import key_range, written
from multiraft.cluster.model.settings import Settings
from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.runtime.threads import run_in_thread
from multiraft.types import GroupId, KeyRange

QUARTER: Final = 4
"""A group is small below one part in so many of what divides it."""
GROWN_ENTRIES: Final = 1000
"""Entries after which a group is measured again."""
GROWN_SHARE: Final = 8
"""Or fewer, if they weigh one part in so many of what divides a group."""
MEASURED_S: Final = 300.0
"""And in any case after so long, if there were entries."""
AT_ONCE: Final = 4
"""Groups that are measured in one look: each takes some milliseconds of another thread."""
MARKS: Final = 32
"""Places at which a group may be divided, for as many bytes as divide it."""
LONG_KEY_BYTES: Final = 1024
"""From so many bytes on, no group is divided at a key that is longer than one of its own."""
SHARE_BYTES_MIN: Final = 1 << 20
"""No smaller group divides for its share."""
SHARE_NEAR: Final = 1.25
"""Limits of two hosts differ by its square at most. From twice on one would divide what the other unites."""
PAUSE_TIMES: Final = 4
"""A pause between two pieces takes so many times as long as a piece: one thread runs Python at a time."""
HOOKS_TIMEOUT_S: Final = 30.0
"""How long a group that answers no queries may delay the measuring of the others."""


def share_limit(settings: Settings, host_bytes: int, before: int) -> int:
    """Above how many bytes a group has too large a part of an average host's. 0: `split_bytes` alone counts.

    Args:
        host_bytes: 0: there is nothing to spread.
        before: What this returned last. It stays while it is near: with another limit all is measured anew.
    """
    limit = max(SHARE_BYTES_MIN, int(settings.split_share * host_bytes))
    if not settings.split_share or not host_bytes or limit >= settings.split_bytes:
        return 0
    return before if limit / SHARE_NEAR <= before <= limit * SHARE_NEAR else limit


@attrs.define
class _Known:
    """Of one group. Sizes are bytes."""

    group: Group
    machine: Divisible
    keys: KeyRange | None
    written: int
    """What `written` said last."""
    size: int | None = None
    """None: it is still to be measured. 0: nobody knows."""
    measured_at: float = -inf
    entries: int = 0
    grown: int = 0
    """Entries since it was measured, and what they weigh."""
    unweighed: int = 0
    """What they weigh since it was weighed, or is led here."""
    weight: int | None = None
    weighed_at: float = -inf
    off: int = 0
    """By how much the sample fell short of `weight`."""
    middle: bytes | None = None
    """Where it is to be divided, as of then."""

    @property
    def has_hooks(self) -> bool:
        return isinstance(self.machine, Guarded) and self.machine.has_size


class Sizes:
    """Of one host. Groups that nobody writes to cost nothing once they are measured."""

    def __init__(self) -> None:
        self._known: dict[GroupId, _Known] = {}
        self._changed: dict[GroupId, _Known] = {}
        """Those that had entries since they were measured. They go first."""
        self._new: dict[GroupId, _Known] = {}
        """Those that never were."""
        self._limit = 0
        self.large: dict[GroupId, bytes] = {}
        """Where to divide those that are above the limit."""

    def begin(self, group: Group, machine: Divisible) -> None:
        """The group is led here now, or has other keys: nothing is known of it."""
        self.forget(group.id)
        known = _Known(group, machine, key_range(group), written(group))
        self._known[group.id] = self._new[group.id] = known

    def forget(self, group: GroupId) -> None:
        """Another host leads it."""
        for table in (self._known, self._changed, self._new, self.large):
            table.pop(group, None)

    def of(self, group: GroupId) -> int | None:
        """About how many bytes it has; 0: nobody knows; None: not known yet."""
        known = self._known.get(group)
        return None if known is None else known.size

    def total(self) -> int | None:
        """Of all groups; those that are not measured yet count as average ones. None: they are too many."""
        sizes = [each.size for each in self._known.values() if each.size is not None]
        if 2 * len(sizes) < len(self._known):
            return None
        return sum(sizes) * len(self._known) // max(1, len(sizes))

    def is_outdated(self, group: GroupId) -> bool:
        """Whether somebody has split or merged it since it was measured. Then that is done anew."""
        known = self._known[group]
        if key_range(known.group) == known.keys:
            return False
        self.begin(known.group, known.machine)
        return True

    def wrote(self, group: GroupId, entries: int) -> None:
        """It has applied so many since the last call."""
        known = self._known.get(group)
        if known is None or not entries:
            return
        grown = written(known.group) - known.written
        known.written += grown
        known.entries += entries
        known.grown += grown
        known.unweighed += grown
        self._changed[group] = known

    def took_in(self, group: GroupId, size: int) -> None:
        """It has about so many bytes now, with those of another group."""
        if (known := self._known.get(group)) is not None:
            self.begin(known.group, known.machine)
            self._known[group].size = size

    async def look(self, limit: int, *, anew: bool = True) -> bool:
        """Measure a few of those that may have changed. Returns whether any of them was measured before.

        Args:
            limit: The bytes above which a group is large.
            anew: False: only those that never were.
        """
        if limit != self._limit:
            self._limit = limit
            for known in [*self._known.values()]:
                self.begin(known.group, known.machine)
        now = trio.current_time()
        due = (each for each in self._changed.values() if self._may_differ(each, now))
        some = {each.group.id: each for each in islice(due, AT_ONCE if anew else 0)}
        again = bool(some)
        some |= dict(islice(self._new.items(), max(1, AT_ONCE - len(some))))
        for known in some.values():
            if self._is_current(known):
                await self._measure(known)
        return again

    def _is_current(self, known: _Known) -> bool:
        return self._known.get(known.group.id) is known

    def _may_differ(self, known: _Known, now: float) -> bool:
        # A few entries may delete much.
        return (
            known.has_hooks
            or known.entries >= GROWN_ENTRIES
            or GROWN_SHARE * known.grown >= self._limit
            or now - known.measured_at > MEASURED_S
        )

    async def _measure(self, known: _Known) -> None:
        group = known.group
        self._changed.pop(group.id, None)
        self._new.pop(group.id, None)
        known.entries, known.grown, known.measured_at = 0, 0, trio.current_time()
        if known.has_hooks:
            await self._ask_hooks(known)
            return
        measure = known.machine.measure()
        sampled = 0
        if measure is not None:
            sampled, middle = await run_in_thread(measure)
            del measure  # its iterators keep compacted files on disk, and the next step takes long
            if self._is_in_doubt(known, max(0, sampled + known.off)):
                await self._weigh(known, sampled, middle)
        if not self._is_current(known) or self.is_outdated(group.id):
            return
        known.size = max(0, sampled + known.off)
        if known.weighed_at < known.measured_at and self._is_uneven(known, known.size):
            self._changed[group.id] = known  # its heavy keys may be gone, also if nothing more is written
        self.large.pop(group.id, None)
        if known.size > self._limit and known.middle is not None:
            self.large[group.id] = known.middle

    async def _ask_hooks(self, known: _Known) -> None:
        """If they give no answer the size is unknown, so the group does not merge, and is asked again."""
        group, query, size, middle = known.group, SizeQuery(self._limit), None, None
        try:
            with trio.move_on_after(HOOKS_TIMEOUT_S):
                size, middle = cast("tuple[int, bytes | None]", await group.query(query))
        except MultiraftError:
            pass  # it has lost its leader, or left this host
        except Exception as error:
            group.host.guard.failed(
                group.id, query.multiraft_hook, error, "it is not split or merged by size"
            )
        if not self._is_current(known) or self.is_outdated(group.id):
            return
        known.size = size
        self.large.pop(group.id, None)
        if size is None:
            self._changed[group.id] = known
        elif middle is not None:
            self.large[group.id] = middle

    def _is_in_doubt(self, known: _Known, size: int) -> bool:
        """Whether the group is to be weighed, where the sample says `size`."""
        limit, weight = self._limit, known.weight
        if size > limit and (weight is None or weight <= limit):
            return True
        if QUARTER * size < limit and (weight is None or QUARTER * weight >= limit):
            return True
        if known.unweighed >= max(limit - (size if weight is None else weight), limit / QUARTER):
            return True  # that may have made it large, and no sample need show it
        # One that stays large, as nothing may divide it, is not read again and again.
        return self._is_uneven(known, size) and known.measured_at - known.weighed_at > MEASURED_S

    def _is_uneven(self, known: _Known, size: int) -> bool:
        """Whether samples say little of it."""
        return QUARTER * abs(known.off) > self._limit and 2 * abs(known.off) > size

    async def _weigh(self, known: _Known, sampled: int, middle: bytes | None) -> None:
        """`sampled`, `middle`: what the sample says."""
        known.unweighed, limit = 0, self._limit
        pieces, marks, weight = known.machine.weigh(limit // MARKS), Counter[bytes](), 0
        while weight <= 2 * limit and self._is_current(known):
            began = trio.current_time()
            piece = await run_in_thread(next, pieces, None)
            if piece is None:
                break
            for key, size in piece.marks:
                marks[key] += size
                weight += size
            if piece.is_full:
                await trio.sleep(PAUSE_TIMES * (trio.current_time() - began))
        # Of a very large group only the beginning was read.
        by_sample = 2 * limit < weight < sampled
        known.weight, known.weighed_at = sampled if by_sample else weight, trio.current_time()
        known.off = known.weight - sampled
        known.middle = halving(marks, known.keys or KeyRange(), middle if by_sample else None)


def halving(marks: Mapping[bytes, int], keys: KeyRange, sampled: bytes | None = None) -> bytes | None:
    """The key that has as many bytes below it as from it on, or nearly; None: there is none.

    A key that has most of the bytes gets a group to itself, in two divisions at most.

    Args:
        marks: How many bytes there are up to and including some keys, since the one before.
        keys: The group's.
        sampled: The middle by a sample, where `marks` are only of the group's beginning.
    """
    order, total = sorted(marks), sum(marks.values())
    for key in order:
        if 2 * marks[key] > total:
            return next((at for at in (key, _behind(key)) if at != keys.start and at in keys), None)
    cuts = zip(accumulate(map(marks.__getitem__, order)), order[1:], strict=False)
    return sampled or min(cuts, key=lambda cut: abs(2 * cut[0] - total), default=(0, None))[1]


def _behind(key: bytes) -> bytes:
    """A key right behind it. That of a long key is no longer, or it might be too long to be one."""
    kept = key.rstrip(b"\xff")
    return key + b"\0" if len(key) < LONG_KEY_BYTES or not kept else kept[:-1] + bytes((kept[-1] + 1,))
