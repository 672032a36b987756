"""Binding the address that a host serves on, for other hosts or for people and programs."""

from __future__ import annotations

import errno
import socket
from typing import Final

import trio

from multiraft.errors import AddressInUse
from multiraft.logs import get_logger
from multiraft.runtime import system
from multiraft.runtime.forks import close_on_fork
from multiraft.transport.client import SOCKET_OPTIONS

logger = get_logger(__name__)

BACKLOG: Final = 1024

NOT_HERE: Final = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})
"""Errors of binding an address that this machine does not have, such as ::1 where IPv6 is off."""


async def listen_on(
    address: str, field: str = "listen", *, stall_timeout_s: float | None = None, shared: bool = False
) -> list[trio.SocketListener]:
    """Bind and listen now, so that a busy port is an error of the start.

    A name may have several addresses. Those that this machine does not have are left out, as long as one
    remains. One that is in use is an error: else another program would get a part of the connections.

    Args:
        address: `host:port`. Port 0: one that is free, on one address only.
        field: Named in errors.
        stall_timeout_s: Connections that take no byte for so long are broken. Default: the system's.
        shared: With other processes that say so, too: the kernel divides the connections.

    Raises:
        AddressInUse: The name does not resolve, or its addresses cannot be had.
    """
    host, _, port = address.rpartition(":")
    try:
        found = await trio.socket.getaddrinfo(
            host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except (OSError, UnicodeError) as error:
        raise _refused(address, field, error) from None
    sockets: list[socket.socket] = []
    missing: OSError | None = None
    for family, _, _, _, sockaddr in found:
        try:
            sockets.append(_listening(family, sockaddr, stall_timeout_s, shared))
        except OSError as error:
            if error.errno in NOT_HERE:
                missing = error
                logger.info(
                    "skipped an unusable listen address",
                    field=field,
                    name=address,
                    address=sockaddr[0],
                    reason=str(error),
                )
                continue
            for each in sockets:
                each.close()
            raise _refused(address, field, error) from None
        if not int(port):
            break  # each address would get a port of its own
    if missing is not None and not sockets:
        raise _refused(address, field, missing)
    return [trio.SocketListener(trio.socket.from_stdlib_socket(each)) for each in sockets]


def _refused(address: str, field: str, error: Exception) -> AddressInUse:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    if isinstance(error, OSError) and error.errno in NOT_HERE:
        reason = "this machine has no such address; name one that it has, or 0.0.0.0 for all of them"
    refused = AddressInUse(f"{field}: cannot listen on {address}: {reason}")
    refused.errno = error.errno if isinstance(error, OSError) else None
    return refused


def _listening(
    family: int, sockaddr: tuple[object, ...], stall_timeout_s: float | None, shared: bool
) -> socket.socket:
    sock = close_on_fork(socket.socket(family, socket.SOCK_STREAM))
    try:
        # A port whose last user's connections still linger is free; one in use is not.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Accepted connections inherit these (tcp(7)).
        stalls = () if stall_timeout_s is None else system.stall_options(stall_timeout_s)
        for option in (*SOCKET_OPTIONS, *stalls):
            sock.setsockopt(*option)
        sock.bind(sockaddr)
        sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock
