"""Transactions without a session: the client records their reads, and commits them as a batch with watches.

The host keeps only their admission tickets. Each transaction then waits once, before its first read.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from multiraft.cluster.routing.batching import Waiter
from multiraft.database_errors import WatchConflict
from multiraft.engine.groups.admission import STEPS_STRETCH, Admission
from multiraft.engine.groups.proposals import listens
from multiraft.ranges.transactions.coordinator import Coordinator
from multiraft.served.base import Sessions
from multiraft.types import GroupId

TURNS_MAX: Final = 4096
"""Beyond that the oldest is forgotten. It then waits for admission once more."""


class Turn:
    """An admitted transaction. Like a session, it keeps its connection open, and ends with it."""

    has_conflicted = False

    def __init__(self, peeking: Peeking, name: bytes, owner: GroupId, owned: Sessions) -> None:
        self._peeking, self._name, self._owner, self.owned = peeking, name, owner, owned
        self.ticket = peeking.admission.enter(owner)
        self.ticket.stretch = STEPS_STRETCH
        self.ticket.waits_for_caller()
        owned.add(self)

    def cancel(self) -> None:
        self._peeking.admission.was_in_vain(self.ticket, self._owner)
        self._peeking.end(self._name)


class Peeking:
    def __init__(self, admission: Admission) -> None:
        self.admission, self.turns = admission, OrderedDict[bytes, Turn]()

    def admit(self, name: bytes, owner: GroupId, owned: Sessions) -> None:
        self.turns[name] = Turn(self, name, owner, owned)
        if len(self.turns) > TURNS_MAX:
            self.end(next(iter(self.turns)))

    def take(self, name: bytes) -> Turn | None:
        """The caller has to end its ticket."""
        if (turn := self.turns.pop(name, None)) is not None:
            turn.owned.discard(turn)
        return turn

    def end(self, name: bytes) -> None:
        if (turn := self.take(name)) is not None:
            turn.ticket.end()


class Committing:
    """Waits for such a commit. After a conflict the ticket stays, for the next attempt."""

    counts_itself = True
    """Within one range it passes no coordinator."""

    def __init__(self, peeking: Peeking, coordinator: Coordinator, name: bytes, waiter: Waiter) -> None:
        self._peeking, self._coordinator, self._name, self._waiter = peeking, coordinator, name, waiter
        if (turn := peeking.turns.get(name)) is not None:
            turn.ticket.waits_for_owner()

    @property
    def listening(self) -> bool:
        return listens(self._waiter)

    def resolve(self, results: object) -> None:
        self._coordinator.commits += 1
        self._peeking.end(self._name)
        self._waiter.resolve(results)

    def fail(self, error: Exception) -> None:
        if isinstance(error, WatchConflict):
            self._coordinator.conflicts += 1
            if (turn := self._peeking.turns.get(self._name)) is not None:
                turn.has_conflicted = True
                turn.ticket.waits_for_caller()
        else:
            self._peeking.end(self._name)
        self._waiter.fail(error)
