"""Tells a call that waits for a state machine from one that waits for a commit which may never come.

The first kind may take any time, as a migration does, and a client should wait for it. The second must end
with the client's timeout. A call's own age cannot tell them apart, so this looks at the machines.

A group is *at work* while its machine has had something to do at every tick for `WORK_S`: a call that runs,
or committed entries or queries that wait for their turn or for a thread. So one long call counts, and so does
a backlog of short ones. Quick queries beside a stuck proposal do not, as they leave gaps.
"""

from __future__ import annotations

from itertools import chain
from typing import Final, Protocol

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.hung_applies import HungApplies
from multiraft.types import GroupId

WORK_S: Final = 0.5


class Feeder(Protocol):
    """A part of the scheduler that calls state machines."""

    def backlogged(self) -> list[Group]:
        """The groups for whose machines it has something."""


class MachineWork:
    """Knows which groups of a host are at work.

    Attributes:
        groups: Those that are. A machine that hangs is not at work, nor is any on a stalled host.
    """

    def __init__(self, host: HostState, hung: HungApplies, *feeders: Feeder) -> None:
        self._host, self._hung, self._feeders = host, hung, feeders
        self.groups: set[GroupId] = set()
        self._since: dict[GroupId, float] = {}
        """For each group that had something to do at the last tick: since when it has had at every tick."""

    def tick(self, now: float) -> None:
        host, before = self._host, self._since
        busy = [group.id for each in self._feeders for group in each.backlogged()]
        busy += chain.from_iterable(host.guard.queued.values())
        busy += [call.group for call in [*host.guard.running]]  # a copy: workers change it
        self._since = {id_: before.get(id_, now) for id_ in busy}
        lasting = {id_ for id_, since in self._since.items() if now - since >= WORK_S}
        self.groups = set() if host.stalled else lasting - self._hung.groups
