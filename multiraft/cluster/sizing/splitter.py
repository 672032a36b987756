"""Divides groups that are large, or busier than their host can bear.

Each host looks at the groups that it leads; nobody plans it, and nothing is remembered. A group has to be
large or busy for a while, so that a burst divides nothing. If one division is not enough, the halves divide
again.

A large group is divided in the middle of its bytes (sizes.py), a busy one in the middle of the keys that were
written lately, or read, whichever is more. If most of these are for one key, nothing is divided: it would not
help. The log and the cluster's status name that key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

import attrs
import trio

from multiraft.backoff import pause_after
from multiraft.cluster.machine.machines import Divisible
from multiraft.cluster.machine.standing import key_range, present
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.routing.router import Router
from multiraft.cluster.sizing.loads import Loads
from multiraft.cluster.sizing.sizes import Sizes, share_limit
from multiraft.engine.groups.group import Group
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.threads import run_in_thread
from multiraft.types import GroupId

LOOK_S: Final = 1.0
JUDGED_KEYS: Final = 32
"""Keys of requests that it takes to judge where a load is."""
AGAIN_S: Final = 30.0
"""Before a group is tried again of which no half would be better off. One that cannot divide now, mostly as a
copy of it is on its way, is tried again after `LOOK_S`, then after twice as long each time, up to this."""
AT_ONCE: Final = 4
"""Groups that are divided in one look."""
APART_TIMES: Final = 2
"""The next of them begins so many times as long after one as that took: its half has to be elected first."""
PAUSE_TIMES: Final = 16
"""After them a host pauses so many times as long as they took; likewise after it has measured groups anew."""
PAUSE_S_MAX: Final = 10.0
HOT_MAX: Final = 8
"""Hot keys that a host reports: those of its busiest groups."""
HOT_BYTES: Final = 100
"""Of a longer one the beginning is reported."""
TRAIL_MIN, TRAIL_MAX = 3, 6
"""Checks over which a busy range's keys are compared."""

log = get_logger("multiraft.cluster")


def _after_pause(began: float) -> float:
    """When work that began then, and is done now, may go on."""
    now = trio.current_time()
    return now + min(PAUSE_S_MAX, PAUSE_TIMES * (now - began))


def is_moving(trail: Sequence[Sequence[bytes]]) -> bool:
    """Whether a load moves steadily up or down the keys, given their three quartiles at each check.

    A split does not help then: one half would get all of it.
    """
    return len(trail) >= TRAIL_MIN and any(
        way[0][2] < way[-1][0] and all(a[1] <= b[1] for a, b in pairwise(way)) for way in (trail, trail[::-1])
    )


class Splitter:
    """The task of one host. A look costs what the groups at work cost, not those that rest."""

    def __init__(self, router: Router) -> None:
        self._host = router.host
        self._router = router
        self.loads = Loads(router.host)
        self._leading: set[Group] = set()
        self.led: dict[GroupId, tuple[Group, Divisible]] = {}
        """The groups that are led here and can divide, as of the last look."""
        self.sizes = Sizes()
        self._counted = trio.lowlevel.ParkingLot()
        self._since: dict[GroupId, float] = {}
        """Since when a group is large or busy."""
        self._not_before: dict[GroupId, float] = {}
        self._refusals: dict[GroupId, int] = {}
        """How many splits of a group were refused in a row."""
        self._hot: dict[GroupId, bytes] = {}
        """The key that had most requests, of groups that were left alone for that and are still busy."""
        self._trails: dict[GroupId, list[list[bytes]]] = {}
        self._paused_until = 0.0
        self._share_bytes = 0
        """What `share_limit` said last."""

    @property
    def settings(self) -> Settings:
        """The cluster's, with a lower `split_bytes` where `split_share` comes to less."""
        settings = self._router.settings
        if settings.split_share and 0 < self._share_bytes < settings.split_bytes:
            return attrs.evolve(settings, split_bytes=self._share_bytes)
        return settings

    def hear(self, host_bytes: int) -> None:
        """The directory's leader says how much an average host has."""
        settings = self._router.settings
        self._share_bytes = share_limit(settings, host_bytes, self._share_bytes)

    @property
    def hot(self) -> dict[GroupId, bytes]:
        """Busy groups that are not divided, and the key that has most of their requests."""
        busiest = sorted(self._hot, key=lambda group: -self.loads.rates.get(group, 0.0))
        return {group: self._hot[group][:HOT_BYTES] for group in busiest[:HOT_MAX]}

    async def run(self) -> None:
        """For as long as the host is open."""
        try:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(self._measure)  # by itself: to weigh a large group takes seconds
                while True:
                    await trio.sleep(LOOK_S)
                    self._count()
                    await self._divide_some()
        except* HostClosed:
            pass

    async def _divide_some(self) -> None:
        """A few in a row, as all hosts learn of them together. Then this host pauses.

        Not at the same moment: the keys of each would wait for all of them.

        Splits take longer where clients keep the hosts busy. So there fewer are made, and clients go first.
        """
        due, began, worked_s = self._due(), trio.current_time(), 0.0
        if due and began >= self._paused_until:
            for group in sorted(due, key=lambda each: each.id in self._refusals)[:AT_ONCE]:
                if (now := trio.current_time()) - began < LOOK_S:
                    await self._divide(group)
                    if group.id not in self._refusals:  # to wait for a refusal costs nobody anything
                        took_s = trio.current_time() - now
                        worked_s += took_s
                        self._paused_until = _after_pause(trio.current_time() - worked_s)
                        await trio.sleep(min(LOOK_S, APART_TIMES * took_s))

    # --- who is busy, and who is large ----------------------------------------------------------------

    def _count(self) -> None:
        leading = self._host.leading
        for group in self._leading - leading:
            self._leading.discard(group)
            self.sizes.forget(group.id)
            for table in (self.led, self._since, self._not_before, self._refusals):
                table.pop(group.id, None)
        # A set of groups is ordered by memory address, which would make simulations unrepeatable.
        for group in sorted(leading - self._leading, key=lambda each: each.id):
            self._leading.add(group)
            if isinstance(group.machine, Divisible):
                self.led[group.id] = group, group.machine
                self.sizes.begin(group, group.machine)
        for group_id, (writes, _) in self.loads.look().items():
            self.sizes.wrote(group_id, writes)
        self._counted.unpark_all()

    async def _measure(self) -> None:
        """With a low limit every few writes make a group's size doubtful. That must not take all the time."""
        anew_at = 0.0
        while True:
            await self._counted.park()
            settings, began = self.settings, trio.current_time()
            is_needed = settings.split_bytes or settings.merge_after_s
            if is_needed and await self.sizes.look(settings.size_limit, anew=began >= anew_at):
                anew_at = _after_pause(began)

    def _due(self) -> list[Group]:
        """Those that have been large or busy for long enough, the busiest first."""
        settings, now = self.settings, trio.current_time()
        load = {group: rate for group, rate in self.loads.rates.items() if group in self.led}
        least = max(settings.split_operations, settings.split_load_share * sum(load.values()))
        found = {group for group, rate in load.items() if settings.split_operations and rate > least}
        self._hot = {group: key for group, key in self._hot.items() if group in found}
        self._trails = {group: self._trail(group) for group in found}
        if settings.paused:
            return []
        self._since = {group: self._since.get(group, now) for group in found | self._large.keys()}
        due = [
            group
            for group, since in self._since.items()
            if now - since >= settings.split_after_s + (AGAIN_S if self._moves(group) else 0.0)
            and now >= self._not_before.get(group, 0.0)
            and not self._router.table.allocation.is_fixed(group)
            and (group in self._large or not is_moving(self._trails[group]))
        ]
        return [self.led[group][0] for group in sorted(due, key=lambda group: -load.get(group, 0.0))]

    def _sample(self, group: GroupId, machine: Divisible) -> list[bytes]:
        """The keys of recent reads or writes, whichever are more, oldest first."""
        is_read = 2 * self.loads.reads.get(group, 0.0) > self.loads.rates.get(group, 0.0)
        return [*(machine.read if is_read else machine.written)]  # a copy: a worker may add to them

    def _trail(self, group: GroupId) -> list[list[bytes]]:
        keys = sorted(self._sample(group, self.led[group][1])[-JUDGED_KEYS:])
        latest = [[keys[len(keys) * quarter // 4] for quarter in (1, 2, 3)]] if keys else []
        return [*self._trails.get(group, ()), *latest][-TRAIL_MAX:]

    def _moves(self, group: GroupId) -> bool:
        """Whether it has a copy more than it is to have. Its new half would get that one too, and no move
        would be there to end: so it waits, unless the move is stuck."""
        row = self._router.table.groups.get(group)
        return row is not None and 0 < len(row.target) < len(present(self.led[group][0]))

    def has(self, group: GroupId) -> tuple[int, float] | None:
        """Bytes, 0 where nobody knows, and operations a second; None: not known yet."""
        size = self.sizes.of(group)
        return None if size is None else (size, self.loads.rates.get(group, 0.0))

    @property
    def _large(self) -> Mapping[GroupId, bytes]:
        return self.sizes.large if self.settings.split_bytes else {}

    # --- dividing -------------------------------------------------------------------------------------

    async def _divide(self, group: Group) -> None:
        if self.sizes.is_outdated(group.id):
            return
        at = await self._where(group)
        self._since.pop(group.id, None)
        if at is None:
            self._not_before[group.id] = trio.current_time() + AGAIN_S
            return
        try:
            new = await group.split(at, at=at)
        except HostClosed:
            raise
        except MultiraftError as error:
            refusals = self._refusals[group.id] = self._refusals.get(group.id, 0) + 1
            self._not_before[group.id] = trio.current_time() + pause_after(refusals, LOOK_S, AGAIN_S)
            log.info("split postponed", group=group.id, reason=str(error))
        else:
            self._refusals.pop(group.id, None)
            self.sizes.begin(*self.led[group.id])
            log.info("split a range", group=group.id, new=new.id, at=at)

    async def _where(self, group: Group) -> bytes | None:
        """The first key of the new half; None: dividing it would not help."""
        keys, machine = key_range(group), group.machine
        assert isinstance(machine, Divisible)
        if keys is None:
            log.warning("a group has no key range and cannot split", group=group.id)
            return None
        self._hot.pop(group.id, None)
        middle = self._large.get(group.id)
        if middle is None:
            last = sorted(key for key in self._sample(group.id, machine) if key in keys)
            if len(last) < JUDGED_KEYS:
                measure = machine.measure()
                _, middle = (0, None) if measure is None else await run_in_thread(measure)
            else:
                ((hot, times),) = Counter(last).most_common(1)
                if 2 * times > len(last):
                    self._hot[group.id] = hot
                    log.warning(
                        "most requests to a group are for one key: splitting would not help",
                        group=group.id,
                        key=hot,
                    )
                    return None
                middle = last[len(last) // 2]
        return None if middle is None or middle == keys.start or middle not in keys else middle
