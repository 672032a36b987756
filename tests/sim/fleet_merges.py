"""Groups that unite while the table moves them from host to host, and hosts die.

The keys of the last group are nobody's but at the end: a call knows which group it is for, and would be
answered by another one. Who calls while groups unite is for `merges.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.testing.simulator.world import between
from multiraft.types import GroupId

if TYPE_CHECKING:
    from tests.sim.fleet import Fleet
    from tests.sim.fleet_host import FleetHost


class FleetMerges:
    """Somebody who unites the last two groups, and has both moved together before."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._random = fleet.world.random("unions")

    def start(self) -> None:
        if self._fleet.plan.unite_every_s:
            self._fleet.world.after(self._pause_s(), self._act)

    def _pause_s(self) -> float:
        return self._fleet.plan.unite_every_s * between(self._random, 0.1, 1.9)

    def pair(self) -> Sequence[GroupId]:
        """The groups that are to be united; none once they are."""
        fleet = self._fleet
        if not fleet.plan.unite_every_s or len(fleet.group_ids) < fleet.plan.groups:
            return ()
        return sorted(fleet.group_ids)[-2:]

    def is_spared(self, group: GroupId) -> bool:
        """Whether nobody calls it now."""
        return not self._fleet.calm and group in self.pair()[1:]

    def _act(self) -> None:
        fleet = self._fleet
        if fleet.calm or (fleet.group_ids and not self.pair()):
            return
        host = self._random.choice(fleet.hosts)
        if host.ready and host.scheduler is not None:
            here = [group for id_ in self.pair() if (group := host.scheduler.groups.get(id_)) is not None]
            if len(here) == 2:
                left, right = here
                assert host.tasks is not None
                host.tasks.start_soon(self.unite, host, left, right)
        fleet.world.after(self._pause_s(), self._act)

    async def unite(self, host: FleetHost, left: Group, right: Group) -> None:
        """Whatever comes of it."""
        self._fleet.world.log(host.name, f"group {left.id} is to take in {right.id}")
        try:
            await left.merge(right.id)
        except MultiraftError as error:
            self._fleet.world.log(host.name, f"it does not: {error}")

    def all_gone(self) -> bool:
        """Whether no host has a copy of what was taken in, nor the table."""
        merged = self._fleet.merges.merged.keys()
        return not any(
            host.scheduler is None or merged & {*host.scheduler.groups} or merged & {*table.groups}
            for host, table in zip(self._fleet.hosts, self._fleet.tables(), strict=True)
        )
