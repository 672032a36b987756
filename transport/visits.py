"""Connections that others make, and which of them go when there are more than a host has room for.

Anybody who reaches an address can open connections to it, and leave them. So one that does something for
its client stays, and of the others the oldest makes room for the next one that comes. And what a host needs
files for itself, its log, its store and its own links, is never spent on those.
"""

from __future__ import annotations

import resource
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

import trio

from multiraft.runtime import system

FILES_KEPT: Final = 1024
"""Descriptors kept back from connections of others; where fewer than twice as many exist, half of all."""
DOORS: Final = 2
"""The addresses that a host accepts connections at: one for hosts, one for people and programs."""
LASTING_SHARE: Final = 0.75
"""The share of an address's connections that feeds, long polls and other streams can take."""
STALL_S: Final = 3.0
"""If no connection is idle, one whose client has blocked a write for this long makes room."""


class Visit:
    """One connection. `kept`: how many things are being done for its client."""

    __slots__ = ("kept", "lasting", "sends", "sent_at", "stream", "visits")

    def __init__(self, stream: trio.SocketStream, visits: Visits | None = None) -> None:
        self.stream, self.visits = stream, visits
        self.kept = self.lasting = self.sends = 0
        self.sent_at = 0.0

    async def sending(self, write: Callable[[Any], Awaitable[None]], argument: object) -> None:
        """Wait for a write that the client can block."""
        self.sends, self.sent_at = self.sends + 1, trio.current_time()
        try:
            await write(argument)
        finally:
            self.sends -= 1

    def is_stalled(self) -> bool:
        return self.sends > 0 and trio.current_time() - self.sent_at >= STALL_S


_visit: ContextVar[Visit] = ContextVar("multiraft_visit")


def present() -> Visit | None:
    """The connection that this task serves."""
    return _visit.get(None)


@contextmanager
def kept() -> Iterator[None]:
    """While the block runs the connection, whose request this task handles, makes room for no other."""
    visit = _visit.get(None)
    if visit is None:
        yield
        return
    visit.kept += 1
    try:
        yield
    finally:
        visit.kept -= 1


@contextmanager
def lasting() -> Iterator[bool]:
    """Count this task's connection as taken by a stream. Yields False if too many are."""
    visit = _visit.get(None)
    if visit is None or (visits := visit.visits) is None:
        yield True
    elif not visit.lasting and not visits.lasting_left:
        yield False
    else:
        visits.lasting_left -= not visit.lasting
        visit.lasting += 1
        try:
            yield True
        finally:
            visit.lasting -= 1
            visits.lasting_left += not visit.lasting


class Visits:
    """The connections of one address.

    Args:
        most: How many there may be.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self.lasting_left = int(most * LASTING_SHARE)
        self._open: dict[Visit, None] = {}
        """The oldest first."""

    def __len__(self) -> int:
        return len(self._open)

    def enter(self, stream: trio.SocketStream) -> Visit | None:
        """Take one more, in place of another if need be. None: all the others are busy."""
        if len(self._open) >= self._most:
            idle = next((visit for visit in self._open if not visit.kept), None)
            idle = idle or next(filter(Visit.is_stalled, self._open), None)
            if idle is None:
                return None
            del self._open[idle]
            idle.stream.socket.close()  # whoever waits for it there hears of that
        visit = Visit(stream, self)
        self._open[visit] = None
        _visit.set(visit)
        return visit

    def leave(self, visit: Visit) -> None:
        self._open.pop(visit, None)

    def close(self) -> None:
        """Break all of them off, whatever is being done there."""
        for visit in self._open:
            visit.stream.socket.close()


def connections_max(wanted: int) -> int:
    """How many connections one address may have, at most `wanted`, by how many files the process may open."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        return wanted
    kept = max(min(FILES_KEPT, files // 2), files // 3)  # a state store may use a quarter of the limit
    return min(wanted, max(8, (files - kept) // DOORS))


def raise_file_limit() -> None:
    """As many open files as the system allows this process; for programs that are a host and nothing else."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS reports no hard limit, but may refuse more than OPEN_MAX.
    wanted = hard if system.LINUX else max(soft, min(hard, 10_240))
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError):
        return  # a container may forbid it; then the limit is what it was
