"""Small reads that this host's replicas answer in place, without a task or a thread.

A glance has no effect, and waits for nothing but its barriers and its turn. At a lock, a due item, a range
that has changed or too many rows it *gives way*: its waiter gets None, and the general path starts afresh.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection
from typing import Final

import trio

from multiraft.cluster.routing.batching import Waiter
from multiraft.cluster.routing.wire import is_elsewhere
from multiraft.engine.groups.admission import GAVE_UP
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.proposals import listens
from multiraft.engine.host.unexpected import failure, log_unexpected
from multiraft.errors import (
    HostClosed,
    MultiraftError,
    OutcomeUnknown,
    ProposalDropped,
    SnapshotUnavailable,
)
from multiraft.ranges.machine.paging import Effort
from multiraft.ranges.model.outcomes import Rejected
from multiraft.ranges.requests.replica import NotHere, reachable
from multiraft.runtime.poller import Standby
from multiraft.types import GroupId

TURN_BYTES: Final = 128 << 10
"""The `Effort` after which a turn of the event loop starts no further glance: about a millisecond."""
GLANCE_BYTES: Final = 512
"""What a glance counts for beside its rows."""

Read = Callable[[Effort], object]
"""Returns the result, which is not None. It gives way by raising `Rejected` or `NotHere`."""


class Glances:
    """A flood of reads in place would hold up the writes. So each turn of the event loop has only a few.

    Ranges take turns, and each one's glances keep their order.
    """

    def __init__(self) -> None:
        self._ready: OrderedDict[GroupId, deque[_Glance]] = OrderedDict()
        """Those that have passed their barriers."""
        self._reader = Standby(self._read_some)
        self._is_closed = False

    def start(self, read: Read, waiter: Waiter, owner: GroupId, barriers: Collection[Group]) -> None:
        """Give `waiter` the result of `read`, after a barrier in each of these groups."""
        glance = _Glance(self, read, waiter, owner, len(barriers) + 1)
        try:
            for group in barriers:
                reachable(group).start_barrier(glance)
        except MultiraftError as error:
            glance.fail(error)
        glance.resolve(None)

    async def run(self) -> None:
        try:
            while True:
                if self._read_some():
                    await trio.lowlevel.checkpoint()
                else:
                    await self._reader.wait()
        finally:
            self._is_closed = True
            while self._ready:
                for glance in self._ready.popitem()[1]:
                    self._add(glance)

    def _add(self, glance: _Glance) -> None:
        if self._is_closed:
            glance.fail(HostClosed("the database is closed"))
        elif glance.owner in self._ready:
            self._ready[glance.owner].append(glance)
        else:
            self._ready[glance.owner] = deque([glance])
            self._reader.wake()

    def _read_some(self) -> bool:
        """Returns whether some are left for the next turn."""
        ready, room = self._ready, TURN_BYTES
        while ready and room > 0:
            owner, waiting = ready.popitem(last=False)
            glance, effort = waiting.popleft(), Effort()
            if waiting:
                ready[owner] = waiting
            glance.read(effort)
            room -= GLANCE_BYTES + effort.size
        return bool(ready)


class _Glance:
    """One read. It is the waiter of all its barriers."""

    __slots__ = ("_glances", "_left", "_read", "_waiter", "owner")

    def __init__(self, glances: Glances, read: Read, waiter: Waiter, owner: GroupId, left: int) -> None:
        self._glances, self._read, self._waiter, self.owner = glances, read, waiter, owner
        self._left = left
        """The barriers that it waits for, and one more until all are started. Negative once it has failed."""

    def resolve(self, _: object) -> None:
        self._left -= 1
        if not self._left:
            self._glances._add(self)

    def read(self, effort: Effort) -> None:
        try:
            if listens(self._waiter):
                self._waiter.resolve(self._read(effort))
            else:
                self.fail(ProposalDropped(GAVE_UP))
        except Exception as error:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        if self._left < 0:
            return
        self._left = -1
        is_unusual = isinstance(error, (Rejected, NotHere, OutcomeUnknown, SnapshotUnavailable))
        try:
            if not (is_unusual or is_elsewhere(error)):
                self._waiter.fail(failure(error, may_be_applied=False))
            elif listens(self._waiter):
                self._waiter.resolve(None)
            else:
                self._waiter.fail(ProposalDropped(GAVE_UP))
        except Exception as unexpected:
            log_unexpected(unexpected)
