"""Counts the items of a replica once: after a split, or when its rows come from an earlier release.

From then on every write keeps the number up to date, and it is stored with the applied index.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import trio

from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.limits import FIRST_KEY
from multiraft.ranges.requests.replica import Replicas, machine_of

INTERVAL_S: Final = 1.0
STEPS_MAX: Final = 1024
"""Of `Database.count` in one job of a thread, which a closing host cannot interrupt."""


class Counts:
    def __init__(self, replicas: Replicas) -> None:
        self._host, self._tasks = replicas.host, replicas.tasks
        self._counting = trio.Lock()

    async def run(self, machines: RangeMachines) -> None:
        while True:
            for group_id in [*machines.uncounted]:
                machines.uncounted.pop(group_id, None)
                if (group := self._host.groups.get(group_id)) is not None:
                    with suppress(MultiraftError):  # then the first request counts
                        await self.of(group)
            await trio.sleep(INTERVAL_S)

    async def of(self, group: Group) -> int:
        """Includes items that have expired and are not deleted yet."""
        while not (keys := machine_of(group).keys).counted:
            async with self._counting:
                await self._count(group)
        return keys.count

    async def _count(self, group: Group) -> None:
        keys = machine_of(group).keys
        if keys.counted:
            return
        parts, missing = keys.parts, -keys.count
        keys.state.flush()
        # While the log is replayed after a start, only `own` has the keys that match the rows.
        steps = parts.having(parts.own or parts.keys).by_key(keys.state.database.count, FIRST_KEY, None)
        while found := await self._tasks.in_thread(partial(sum, islice(steps, STEPS_MAX))):
            missing += found
        machine = machine_of(group)
        if machine.keys.parts is parts and not keys.counted:  # else it was reshaped, restored or cleared
            machine.set_count(keys.count + missing)
