"""Ports for hosts on this machine that must keep theirs over a restart."""

from __future__ import annotations

import os
import random
import socket
from collections import deque

from multiraft.runtime import system

LOWEST = 10_000
EPHEMERAL_DEFAULT = 32_768
TRIES = 1_000
RESERVED_MAX = 256
"""Of the ports that a process was given, the latest stay reserved. Each takes a file descriptor."""

_reserved: deque[int] = deque()
"""Descriptors of sockets that are bound, and do not listen."""


def free_ports(count: int) -> list[int]:
    """Ports of 127.0.0.1 that nobody listens on, and that nobody else is given while this process runs.

    Below the range from which the system takes ports for outgoing connections, so that no such
    connection takes one while its host is down.

    Raises:
        OSError: None were found.
    """
    highest = _first_ephemeral()
    found: list[int] = []
    for _ in range(TRIES):
        if len(found) == count:
            return found
        port = random.SystemRandom().randrange(min(LOWEST, highest - 1), highest)
        if reserve(port):
            found.append(port)
    raise OSError(f"no {count} free ports on 127.0.0.1")


def reserve(port: int) -> bool:
    """Keep a port of 127.0.0.1 for hosts that this process names it to. False: it is taken, or reserved.

    A socket stays bound to it, which does not listen and has SO_REUSEADDR. Servers set that option, too, so
    they can listen there. A search for free ports does not, and is refused.
    """
    holder = socket.socket()
    try:
        holder.bind(("127.0.0.1", port))
    except OSError:
        holder.close()
        return False
    if not system.LINUX:  # the bound socket would keep the server out too
        holder.close()
        return True
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _reserved.append(holder.detach())
    if len(_reserved) > RESERVED_MAX:
        os.close(_reserved.popleft())
    return True


def _first_ephemeral() -> int:
    ports = system.read_proc("sys/net/ipv4/ip_local_port_range").split()
    return max(2048, int(ports[0])) if ports else EPHEMERAL_DEFAULT
