"""Tells a call that waits for a state machine from one that waits for a commit which may never come.

The first kind may take any time, as a migration does, and a client should wait for it. The second must end
with the client's timeout. A call's own age cannot tell them apart, so this looks at the machines.

A group is *at work* while its machine has had committed entries to apply at every tick for `WORK_S`, or while
one call or query has run or waited for that long. So one long call counts, and so does a backlog of short
ones. A stream of quick queries beside a stuck proposal does not, as each of them is soon over.
"""

from __future__ import annotations

from typing import Final, Protocol

from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.hung_applies import HungApplies
from multiraft.types import GroupId

WORK_S: Final = 0.5


class Feeder(Protocol):
    """A part of the scheduler that calls state machines."""

    def backlog(self) -> list[tuple[object, GroupId]]:
        """What it has for machines: an object that stands for the work while that lasts, and its group."""


class MachineWork:
    """Knows which groups of a host are at work.

    Attributes:
        groups: Those that are. A machine that hangs is not at work, nor is any on a stalled host.
    """

    def __init__(self, host: HostState, hung: HungApplies, *feeders: Feeder) -> None:
        self._host, self._hung, self._feeders = host, hung, feeders
        self.groups: set[GroupId] = set()
        self._since: dict[tuple[object, GroupId], float] = {}
        """The work that there was at the last tick, and the first tick that saw it."""

    def tick(self, now: float) -> None:
        host, before = self._host, self._since
        work = [item for each in self._feeders for item in each.backlog()]
        work += [(job, id_) for job, ids in host.guard.queued.items() for id_ in ids]
        work += [(call, call.group) for call in [*host.guard.running]]  # a copy: workers change it
        self._since = {item: before.get(item, now) for item in work}
        lasting = {id_ for (_, id_), since in self._since.items() if now - since >= WORK_S}
        self.groups = set() if host.stalled else lasting - self._hung.groups
