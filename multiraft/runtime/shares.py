"""Ways to divide a limit among owners, such as groups, so that one owner's backlog does not stop the others.

A limit is first come, first served, so an owner that is alone can use all of it, and nothing is counted by
owner while there is room. What finds the limit reached draws on a reserve, which is divided.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from typing import Final

import trio

COMMON: Final = object()
"""Stands for a place within the limit. A place in the reserve goes by its owner."""


class Reserve:
    """An owner may take `size` divided by the number of owners, rounded up.

    Nothing is taken back when more owners come, so n owners hold at most `size` * (1 + 1/2 + ... + 1/n) + n.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._held: dict[Hashable, int] = {}

    def take(self, owner: Hashable, amount: int = 1) -> bool:
        held = self._held.get(owner, 0)
        if (held + amount - 1) * (len(self._held) + (not held)) >= self._size:
            return False
        self._held[owner] = held + amount
        return True

    def give_back(self, owner: Hashable, amount: int = 1) -> None:
        if left := self._held.pop(owner) - amount:
            self._held[owner] = left


class Places:
    """A semaphore with a reserve. Owners that wait get free places in turn."""

    def __init__(self, limit: int, reserve: int) -> None:
        self._free = limit
        self._reserve = Reserve(reserve)
        self._waiting: dict[Hashable, trio.lowlevel.ParkingLot] = {}
        self._granted: dict[trio.lowlevel.Task, Hashable] = {}

    def try_take(self, owner: Hashable) -> Hashable | None:
        """Return a place for `give_back`, or None if the owner has to wait."""
        if self._free:
            self._free -= 1
            return COMMON
        return owner if not self._waiting.get(owner) and self._reserve.take(owner) else None

    async def take(self, owner: Hashable) -> Hashable:
        """A checkpoint only if it waits."""
        if (place := self.try_take(owner)) is not None:
            return place
        lot = self._waiting.setdefault(owner, trio.lowlevel.ParkingLot())
        try:
            await lot.park()
        finally:
            if not lot and self._waiting.get(owner) is lot:
                del self._waiting[owner]
        return self._granted.pop(trio.lowlevel.current_task())

    def give_back(self, place: Hashable) -> None:
        if place is not COMMON:
            self._reserve.give_back(place)
            while (lot := self._waiting.get(place)) and self._reserve.take(place):
                self._granted[lot.unpark()[0]] = place
            return
        while self._waiting:
            owner = next(iter(self._waiting))
            if lot := self._waiting.pop(owner):
                self._waiting[owner] = lot  # behind all others
                self._granted[lot.unpark()[0]] = COMMON
                return
        self._free += 1


class Slots:
    """For work that takes much memory: `limit` slots for anyone, and as many more with one for each owner."""

    def __init__(self, limit: int) -> None:
        self._places, self._all = Places(limit, reserve=1), trio.Semaphore(2 * limit)

    @asynccontextmanager
    async def hold(self, owner: Hashable) -> AsyncIterator[None]:
        place = await self._places.take(owner)
        try:
            async with self._all:
                yield
        finally:
            self._places.give_back(place)


class Windows:
    """Each owner may take more while it holds less than `size`. Its further tasks wait, in order."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._held: dict[Hashable, int] = {}
        self._waiting: dict[Hashable, trio.lowlevel.ParkingLot] = {}
        self._wanted: dict[trio.lowlevel.Task, int] = {}

    def try_take(self, owner: Hashable, amount: int) -> bool:
        held = self._held.get(owner, 0)
        if held < self._size:
            self._held[owner] = held + amount
        return held < self._size

    async def wait(self, owner: Hashable, amount: int) -> None:
        """Take it after `try_take` has failed."""
        task = trio.lowlevel.current_task()
        self._wanted[task] = amount
        try:
            await self._waiting.setdefault(owner, trio.lowlevel.ParkingLot()).park()
        finally:
            del self._wanted[task]

    def give_back(self, owner: Hashable, amount: int) -> None:
        held, lot = self._held.pop(owner) - amount, self._waiting.get(owner)
        while lot and held < self._size:
            held += self._wanted[lot.unpark()[0]]
        if held:
            self._held[owner] = held
        else:
            self._waiting.pop(owner, None)


class Lines:
    """Lets each owner in with `width` tasks at a time. Before a queue, that makes the owners take turns."""

    def __init__(self, width: int = 1) -> None:
        self._width = width
        self._lines: dict[Hashable, trio.Semaphore] = {}

    @asynccontextmanager
    async def enter(self, owner: Hashable) -> AsyncIterator[None]:
        line = self._lines.get(owner)
        if line is None:
            line = self._lines[owner] = trio.Semaphore(self._width)
        try:
            line.acquire_nowait()
        except trio.WouldBlock:
            await line.acquire()
        try:
            yield
        finally:
            line.release()
            if line.value == self._width:
                del self._lines[owner]
