"""Groups that divide while the table moves them from host to host, and hosts die.

The last group gives away keys above all that it is called with: a call knows which group it is for. A half is
called from its first moment on. People move every other one; the rest are left to the planner.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from multiraft.engine.groups.group import Group
from multiraft.testing.simulator.world import between
from multiraft.types import GroupId

if TYPE_CHECKING:
    from tests.sim.fleet import Fleet
    from tests.sim.fleet_host import FleetHost

HALVES_MAX: Final = 4


class FleetSplits:
    """Somebody who divides the last group, again and again."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._random = fleet.world.random("halves")
        self.starts: dict[GroupId, bytes] = {}
        """The first key of each half that was asked for. Each begins below those before."""

    @property
    def made(self) -> list[GroupId]:
        return [group for group in self._fleet.group_ids if group in self.starts]

    def start(self) -> None:
        if self._fleet.plan.divide_every_s:
            self._fleet.world.after(
                self._fleet.plan.divide_every_s * between(self._random, 0.1, 1.9), self._act
            )

    def _act(self) -> None:
        fleet = self._fleet
        if fleet.calm or len(self.made) >= HALVES_MAX:
            return
        host = self._random.choice(fleet.hosts)
        group = host.scheduler.groups.get(fleet.plan.groups) if host.ready and host.scheduler else None
        if group is not None and group.failed is group.removed is None and group.membership.members:
            self.ask(host, group)
        self.start()

    def ask(self, host: FleetHost, group: Group) -> None:
        """Have the last group divided there."""
        at = b"\xff\xff" + (0xFFFF - len(self.starts)).to_bytes(2, "big")
        self.starts[self._fleet.splits.ask(host, group, at)] = at
