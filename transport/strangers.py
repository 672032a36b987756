"""Who uses an `insecure` host without credentials."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary

import trio

from multiraft.transport.visits import present

RECENT_S: Final = 600
REMEMBERED: Final = 256
SHOWN: Final = 16


class Strangers:
    """Tells an operator whom a restart without `insecure` would shut out.

    A connection that is still open counts as recent: a link or a WebSocket shows its credentials only once.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._came_at: dict[str, float] = {}
        """By IP address, the latest last."""
        self._connections = WeakKeyDictionary[trio.socket.SocketType, str]()

    def note(self, ip: str) -> None:
        self._came_at.pop(ip, None)
        self._came_at[ip] = self._clock()
        if len(self._came_at) > REMEMBERED:
            del self._came_at[next(iter(self._came_at))]

    def note_present(self) -> None:
        """Note the connection that this task serves."""
        if (visit := present()) is None:
            return
        sock = visit.stream.socket
        if sock not in self._connections:
            try:
                self._connections[sock] = sock.getpeername()[0]
            except OSError:  # it is gone
                return
        self.note(self._connections[sock])

    def listed(self) -> str:
        """The recent addresses in words; empty if there are none."""
        now = self._clock()
        recent = {ip: f"{now - at:.0f} s ago" for ip, at in self._came_at.items() if at >= now - RECENT_S}
        recent |= {ip: "connected" for sock, ip in self._connections.items() if sock.fileno() >= 0}
        found = [f"{ip} ({when})" for ip, when in sorted(recent.items())]
        return ", ".join(found[:SHOWN]) + (f" and {len(found) - SHOWN} more" if len(found) > SHOWN else "")


def insecure_warning(address: str, hosts: Strangers | None, clients: Strangers | None) -> str:
    """For the status of the host at `address`."""
    kinds = ("hosts", hosts), ("clients", clients)
    came = "; ".join(f"{kind} at {ips}" for kind, each in kinds if each and (ips := each.listed()))
    return (
        f"{address} is `insecure`, and lets in whoever reaches it. "
        f"Without credentials in the last {RECENT_S // 60} minutes: {came or 'nobody'}"
    )
