"""Divides groups that are large, or busier than their host can bear.

Each host looks at the groups that it leads; nobody plans it, and nothing is remembered. A group has to be
large or busy for a while, so that a burst divides nothing. If one division is not enough, the halves divide
again.

A busy group is divided in the middle of the keys that were written lately. A group that is large, or only
read, is divided in the middle of its keys. If most writes are of one key, the log says so and nothing is
divided: it would not help.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import Final

import structlog
import trio

from multiraft.cluster.loads import Loads
from multiraft.cluster.machines import Divisible
from multiraft.cluster.router import Router
from multiraft.cluster.settings import Settings
from multiraft.cluster.standing import key_range, present, written
from multiraft.errors import HostClosed, MultiraftError
from multiraft.groups.group import Group
from multiraft.threads import run_in_thread
from multiraft.types import GroupId

LOOK_S: Final = 1.0
JUDGED_KEYS: Final = 32
"""Written keys that it takes to judge where a load is."""
SHARE: Final = 8
"""A group is not busy below one part in so many of all that its host leads."""
GROWN_ENTRIES: Final = 1000
"""Entries after which a group is measured again."""
GROWN_SHARE: Final = 8
"""Or fewer, if they weigh one part in so many of what divides a group."""
MEASURED_S: Final = 300.0
"""And in any case after so long, if there were entries."""
AGAIN_S: Final = 30.0
"""Before a group is tried again of which no half would be better off. One that cannot divide now, mostly as a
copy of it is on its way, is tried again after `LOOK_S`, then after twice as long each time, up to this."""
AT_ONCE: Final = 4
"""Groups that are measured, and divided, in one look."""

log = structlog.get_logger("multiraft.cluster")


class Splitter:
    """The task of one host. A look costs what the groups at work cost, not those that rest."""

    def __init__(self, router: Router) -> None:
        self._host = router.host
        self._router = router
        self.loads = Loads(router.host)
        self._leading: set[Group] = set()
        self.led: dict[GroupId, tuple[Group, Divisible]] = {}
        """The groups that are led here and can divide, as of the last look."""
        self._wrote: dict[GroupId, int] = {}
        """Entries since it was measured, of each of them that has any, or is to be measured in any case."""
        self._sizes: dict[GroupId, tuple[int, float]] = {}
        """About how many bytes a group had, 0 where nobody knows, and when that was."""
        self._written: dict[GroupId, tuple[int, int]] = {}
        """What `written` said then."""
        self._large: dict[GroupId, bytes] = {}
        """Where to divide those that are too large."""
        self._limit = 0
        self._since: dict[GroupId, float] = {}
        """Since when a group is large or busy."""
        self._not_before: dict[GroupId, float] = {}
        self._patience_s: dict[GroupId, float] = {}
        """How long a group waits that was refused again."""

    @property
    def settings(self) -> Settings:
        return self._router.table.settings or Settings()

    async def run(self) -> None:
        """For as long as the host is open."""
        try:
            while True:
                await trio.sleep(LOOK_S)
                self._count()
                await self._measure_some()
                async with trio.open_nursery() as nursery:
                    for group in self._due()[:AT_ONCE]:
                        nursery.start_soon(self._divide, group)
        except* HostClosed:
            pass

    # --- who is busy, and who is large ----------------------------------------------------------------

    def _count(self) -> None:
        leading = self._host.leading
        for group in self._leading - leading:
            self._leading.discard(group)
            for table in (
                self.led,
                self._wrote,
                self._sizes,
                self._written,
                self._large,
                self._since,
                self._not_before,
                self._patience_s,
            ):
                table.pop(group.id, None)
        for group in leading - self._leading:
            self._leading.add(group)
            if isinstance(group.machine, Divisible):
                self.led[group.id] = group, group.machine
                self._wrote[group.id] = 0
        for group_id, (writes, _) in self.loads.look().items():
            if group_id in self.led:
                self._wrote[group_id] = self._wrote.get(group_id, 0) + writes

    async def _measure_some(self) -> None:
        """Measure a few groups in each look: each takes some milliseconds of another thread."""
        limit, now = self.settings.split_bytes, trio.current_time()
        if limit != self._limit:  # others are large now
            self._limit = limit
            self._sizes.clear()
            self._wrote = dict.fromkeys(self.led, 0)
        due = (group for group, wrote in self._wrote.items() if self._has_changed(group, wrote, now))
        for group_id in [*islice(due, AT_ONCE)] if limit else ():
            del self._wrote[group_id]
            self._written[group_id] = written(self.led[group_id][0])
            measure = self.led[group_id][1].measure()
            size, middle = (0, None) if measure is None else await run_in_thread(measure)
            self._sizes[group_id] = size, now
            self._large.pop(group_id, None)
            if size > limit and middle is not None:
                self._large[group_id] = middle

    def _has_changed(self, group: GroupId, wrote: int, now: float) -> bool:
        """Whether the group may have another size than when it was measured."""
        size = self._sizes.get(group)
        # A few entries may delete much.
        if size is None or wrote >= GROWN_ENTRIES or now - size[1] > MEASURED_S:
            return True
        (before, had), (snapshot, has) = self._written.get(group, (0, 0)), written(self.led[group][0])
        return snapshot != before or GROWN_SHARE * (has - had) >= self._limit

    def _due(self) -> list[Group]:
        """Those that have been large or busy for long enough, the busiest first."""
        settings, now = self.settings, trio.current_time()
        if settings.paused:
            return []
        load = {group: rate for group, rate in self.loads.rates.items() if group in self.led}
        least = max(settings.split_operations, sum(load.values()) / SHARE)
        found = {group for group, rate in load.items() if settings.split_operations and rate > least}
        self._since = {group: self._since.get(group, now) for group in found | self._large.keys()}
        due = [
            group
            for group, since in self._since.items()
            if now - since >= settings.split_after_s + (AGAIN_S if self._moves(group) else 0.0)
            and now >= self._not_before.get(group, 0.0)
        ]
        return [self.led[group][0] for group in sorted(due, key=lambda group: -load.get(group, 0.0))]

    def _moves(self, group: GroupId) -> bool:
        """Whether it has a copy more than it is to have. Its new half would get that one too, and no move
        would be there to end: so it waits, unless the move is stuck."""
        row = self._router.table.groups.get(group)
        return row is not None and 0 < len(row.target) < len(present(self.led[group][0]))

    def has(self, group: GroupId, settings: Settings) -> tuple[int, float] | None:
        """Bytes, 0 where nobody knows, and operations a second; None: not known yet."""
        size = self._sizes.get(group)
        if size is None and settings.split_bytes:
            return None
        return 0 if size is None else size[0], self.loads.rates.get(group, 0.0)

    def grown(self, group: Group, size: int) -> None:
        """It has taken in another one."""
        self._sizes[group.id] = size, trio.current_time()

    # --- dividing -------------------------------------------------------------------------------------

    async def _divide(self, group: Group) -> None:
        at = await self._where(group)
        self._since.pop(group.id, None)
        self._large.pop(group.id, None)
        self._sizes.pop(group.id, None)
        self._wrote.setdefault(group.id, 0)
        if at is None:
            self._not_before[group.id] = trio.current_time() + AGAIN_S
            return
        try:
            new = await group.split(at, at=at)
        except HostClosed:
            raise
        except MultiraftError as error:
            patience_s = self._patience_s.get(group.id, LOOK_S)
            self._patience_s[group.id] = min(2 * patience_s, AGAIN_S)
            self._not_before[group.id] = trio.current_time() + patience_s
            log.info("a group does not divide yet", group=group.id, reason=str(error))
        else:
            self._patience_s.pop(group.id, None)
            log.info("divided a group", group=group.id, new=new.id, at=at)

    async def _where(self, group: Group) -> bytes | None:
        """The first key of the new half; None: dividing it would not help."""
        keys, machine = key_range(group), group.machine
        assert isinstance(machine, Divisible)
        if keys is None:
            log.warning("a group is from before there were clusters, and cannot divide", group=group.id)
            return None
        middle = self._large.get(group.id)
        if middle is None:
            last = sorted(key for key in machine.written if key in keys)
            if len(last) < JUDGED_KEYS:
                measure = machine.measure()
                _, middle = (0, None) if measure is None else await run_in_thread(measure)
            else:
                ((hot, times),) = Counter(last).most_common(1)
                if 2 * times > len(last):
                    log.warning("most writes of a group are of one key: dividing it would not help", key=hot)
                    return None
                middle = last[len(last) // 2]
        return None if middle is None or middle == keys.start or middle not in keys else middle
