"""Leaders follow their writers in a store that has no directory group, and so no planner of the cluster.

Each host plans for itself, by the rules of writers.py. It needs no reports: its replicas show how much
the others have written. A host only ever asks to lead, so each decides by its own state and settings.
"""

from __future__ import annotations

from contextlib import suppress
from math import ceil, inf
from time import thread_time
from typing import Final

import attrs
import trio

from multiraft.cluster.control.bulletin import Bulletin
from multiraft.cluster.machine.standing import (
    committed,
    hand_over,
    lead_nothing,
    leads,
    may_ask_to_lead,
    usual_leader,
)
from multiraft.cluster.planning.writers import (
    BACKOFF_S,
    BACKOFF_S_MAX,
    SHARE_TO_GAIN,
    STEADY_S,
    Writers,
    Writing,
)
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.types import GroupId

RETURN: Final = "cluster-return-leader"
LOOK_S: Final = 0.5
STEPS: Final = 10
"""Timers in one look of a host that is written to. They measure its lateness."""
ALONE_S: Final = 1.0
ALONE_ENTRIES: Final = 12
"""A host asks for a range when it has been its writer for so long, and for so many entries."""
MOVES_MAX: Final = 256
MOVING_MAX: Final = 32
"""Leaders that wait to move, and that move at once."""
CALL_S: Final = 5.0
OWN, OTHERS = 0, 1


@attrs.define
class _Range:
    explained: int
    """Its commit index, plus this host's entries that are still on their way."""
    alone: int = 0
    rests_until: float = 0.0
    rest_s: float = 0.0

    def rest(self, least_s: float, now: float) -> None:
        """Leave the range alone, for twice as long if it has rested lately."""
        is_soon = now < self.rests_until + BACKOFF_S
        self.rest_s = min(max(least_s, 2 * self.rest_s * is_soon), BACKOFF_S_MAX)
        self.rests_until = now + self.rest_s


class LocalPlanner:
    def __init__(self, router: Router, bulletin: Bulletin) -> None:
        self._router, self._host, self._bulletin = router, router.host, bulletin
        self._writers = Writers(ALONE_S)
        self._ranges: dict[GroupId, _Range] = {}
        self._taken: set[GroupId] = set()
        self._moving: set[GroupId] = set()
        self._places = trio.Semaphore(MOVING_MAX)
        self._host.answer(RETURN, self._returned)

    async def run(self) -> None:
        """Return when the host has a directory group."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._give_way)
            steps = 1
            while self._router.directory is None:
                began, cpu_s = trio.current_time(), thread_time()
                for _ in range(steps):
                    await trio.sleep(LOOK_S / steps)
                written = self._router.take_written()
                steps = STEPS if sum(written.values()) > STEPS else 1
                if self._host.config.balance_leaders and (written or self._ranges):
                    self._hear(written, trio.current_time() - began, thread_time() - cpu_s)
                    self._plan(nursery)
            nursery.cancel_scope.cancel()

    def _lacks_functions(self) -> bool:
        return self._host.address in self._bulletin.missing_functions()

    async def _give_way(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            if self._lacks_functions() and self._host.groups:
                group = next(iter(self._host.groups.values()))
                await lead_nothing(group, self._lacks_functions, self._bulletin.missing_functions)

    def _hear(self, written: dict[GroupId, int], span_s: float, cpu_s: float) -> None:
        own, others, now = {}, {}, trio.current_time()
        for id_, count in written.items():
            if (group := self._host.groups.get(id_)) is None:
                continue
            index = committed(group)
            known = self._ranges.setdefault(id_, _Range(index - count))
            foreign = max(0, index - known.explained - count)
            known.explained = min(known.explained + foreign, index) + count
            known.alone = known.alone + count if count >= SHARE_TO_GAIN * (count + foreign) else 0
            own[id_] = ceil(count / span_s)
            if foreign:
                others[id_] = ceil(foreign / span_s)
        late_ms = 1e3 * (span_s - LOOK_S) / STEPS
        self._writers.hear(OTHERS, Writing(others, inf, ()), 0.0, now)  # they gain nothing here
        self._writers.hear(OWN, Writing(own, cpu_s / span_s, ()), late_ms, now)

    def _plan(self, nursery: trio.Nursery) -> None:
        now = trio.current_time()
        wanted = self._writers.by_host({OWN, OTHERS}, now).get(OWN, set())
        for id_ in sorted(
            (self._taken | wanted) - self._moving, key=lambda each: each in wanted
        ):  # returns first
            group, known = self._host.groups.get(id_), self._ranges[id_]
            if group is None or (id_ in self._taken and not leads(group)):
                self._taken.discard(id_)
                self._writers.took_over(OTHERS, {id_})
                known.rest(STEADY_S, now)
            elif (
                now >= known.rests_until
                and len(self._moving) < MOVES_MAX
                and (id_ not in wanted or (known.alone >= ALONE_ENTRIES and may_ask_to_lead(group)))
            ):
                self._moving.add(id_)
                nursery.start_soon(self._move, group, id_ in wanted)

    async def _move(self, group: Group, here: bool) -> None:
        async with self._places:
            with trio.move_on_after(CALL_S), suppress(MultiraftError):
                if here:
                    await self._ask(group)
                elif (home := usual_leader(group)) is not None and home.id != group.member_id:
                    await self._host.call(home.address, RETURN, group.id.to_bytes(8))
                else:
                    self._taken.discard(group.id)
        self._moving.remove(group.id)
        if here and leads(group):
            self._taken.add(group.id)
        elif here or leads(group):  # refused, perhaps because of an operator's placement
            self._ranges[group.id].rest(BACKOFF_S, trio.current_time())

    async def _returned(self, body: bytes) -> bytes:
        with suppress(MultiraftError):
            await self._ask(self._host.group(int.from_bytes(body)))
        return b""

    async def _ask(self, group: Group) -> None:
        if may_ask_to_lead(group) and not (self._host.is_closing or self._lacks_functions()):
            await hand_over(group, group.member_id, yields=True)
