"""Blocking calls of a host, in threads that the program cannot use up.

`trio.to_thread.run_sync` gives a whole program forty threads by default. A program that has all of them
at work, or waiting, must not keep its host from closing a log or finding a peer.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any, Final, TypeVar, TypeVarTuple

import trio

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

LOOKUPS_MAX: Final = 32
"""Names that are looked up at once. One that nobody waits for any more may take a thread for minutes."""


def require_trio(name: str) -> None:
    """Raise `RuntimeError` unless trio is running. `name` is the entry point that was called."""
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        raise RuntimeError(
            f"this {name}() needs trio; use multiraft.aio.{name} under asyncio, "
            f"or multiraft.sync.{name} in blocking code"
        ) from None


async def run_in_thread(function: Callable[[*Ts], T], *arguments: *Ts) -> T:
    """As `trio.to_thread.run_sync`, without a share in the program's limit.

    The callers are the bound: a few calls at the start and the end of a host, and one for each snapshot
    under way.
    """
    return await trio.to_thread.run_sync(function, *arguments, limiter=trio.CapacityLimiter(1))


class _Resolver(trio.abc.HostnameResolver):
    """The system's, asked in threads of its own."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(LOOKUPS_MAX)

    async def getaddrinfo(self, *arguments: Any) -> Any:
        return await self._ask(socket.getaddrinfo, *arguments)

    async def getnameinfo(self, *arguments: Any) -> Any:
        return await self._ask(socket.getnameinfo, *arguments)

    async def _ask(self, function: Callable[..., object], *arguments: Any) -> Any:
        return await trio.to_thread.run_sync(
            function, *arguments, abandon_on_cancel=True, limiter=self._limiter
        )


def look_up_in_own_threads() -> None:
    """Have trio look up names that way until its run ends, unless the program has a resolver of its own."""
    before = trio.socket.set_custom_hostname_resolver(_Resolver())
    if before is not None:
        trio.socket.set_custom_hostname_resolver(before)
