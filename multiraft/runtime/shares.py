"""Divides a resource among owners, such as groups, so that one owner's backlog does not stop the others."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from math import inf
from typing import Final

import outcome
import trio
from trio.lowlevel import Abort, Task

COMMON: Final = object()
"""The grant for an amount within the common limit. Beyond that, a grant is its owner."""


class Limiter:
    """A weighted semaphore by owner. An owner's tasks wait in order, and waiting owners take turns.

    Args:
        limit: First come, first served, so an owner that is alone can use all of it. Nothing is counted by
            owner until it is used up. The last amount can exceed it.
        share: What each owner may hold beyond `limit`. The last amount can exceed it.
        reserve: Divided among the owners beyond `limit`, rounded up. An amount has to fit. Nothing is taken
            back when more owners come, so n of them hold at most `reserve` * (1 + 1/2 + ... + 1/n) + n.
        owners_max: How many owners may be beyond `limit` at a time.
    """

    def __init__(self, limit: int = 0, *, share: int = 0, reserve: int = 0, owners_max: float = inf) -> None:
        self._free, self._share, self._reserve, self._owners_max = limit, share, reserve, owners_max
        self._held: dict[Hashable, int] = {}
        self._waiting: OrderedDict[Hashable, OrderedDict[Task, int]] = OrderedDict()

    def has_room(self, owner: Hashable, amount: int = 1) -> bool:
        held = self._held.get(owner, 0)
        owners = len(self._held) + (not held)
        has_share = held < self._share or (held + amount - 1) * owners < self._reserve
        return self._free > 0 or (has_share and owners <= self._owners_max)

    def try_take(self, owner: Hashable, amount: int = 1) -> Hashable | None:
        """Return a grant for `give_back`, or None if the owner has to wait."""
        if self._free > 0:  # as `charge` would, without a call on the path of most requests
            self._free -= amount
            return COMMON
        may_take = owner not in self._waiting and self.has_room(owner, amount)
        return self.charge(owner, amount) if may_take else None

    def charge(self, owner: Hashable, amount: int) -> Hashable:
        """Take an amount that is in use already, whether or not there is room."""
        if self._free > 0:
            self._free -= amount
            return COMMON
        self._held[owner] = self._held.get(owner, 0) + amount
        return owner

    async def take(self, owner: Hashable, amount: int = 1) -> Hashable:
        """A checkpoint only if it waits."""
        if (grant := self.try_take(owner, amount)) is not None:
            return grant
        task = trio.lowlevel.current_task()
        self._waiting.setdefault(owner, OrderedDict())[task] = amount
        granted: Hashable = await trio.lowlevel.wait_task_rescheduled(lambda _: self._dequeue(owner, task))
        return granted

    def give_back(self, grant: Hashable, amount: int = 1) -> None:
        if grant is COMMON:
            self._free += amount
            while self._waiting and self._free > 0:
                self._wake(next(iter(self._waiting)))
            return
        self._held[grant] -= amount
        if not self._held[grant]:
            del self._held[grant]
            if len(self._held) + 1 == self._owners_max:  # the next owner's turn
                grant = next((each for each in self._waiting if each not in self._held), grant)
        while grant in self._waiting and self._wake(grant):
            pass

    @asynccontextmanager
    async def hold(self, owner: Hashable) -> AsyncIterator[None]:
        grant = await self.take(owner)
        try:
            yield
        finally:
            if owner in self._waiting:  # also behind the owners that have come meanwhile
                self._waiting.move_to_end(owner)
            self.give_back(grant)

    def _wake(self, owner: Hashable) -> bool:
        task, amount = next(iter(self._waiting[owner].items()))
        if has_room := self.has_room(owner, amount):
            self._waiting.move_to_end(owner)
            self._dequeue(owner, task)
            trio.lowlevel.reschedule(task, outcome.Value(self.charge(owner, amount)))
        return has_room

    def _dequeue(self, owner: Hashable, task: Task) -> Abort:
        del self._waiting[owner][task]
        if not self._waiting[owner]:
            del self._waiting[owner]
        return Abort.SUCCEEDED


def slots(limit: int) -> Limiter:
    """For work that takes much memory: `limit` slots for anyone, and as many more with one for each owner."""
    return Limiter(limit, share=1, owners_max=limit)
