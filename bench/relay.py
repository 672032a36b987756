"""Passes the bytes of its clients on to another address, and those of that one back, and does nothing else.

    python bench/relay.py trio|bare PORT HOST:PORT

What one more process on the way costs, before it looks at anything. For bench_routes.py.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress

import trio

RECEIVE_BYTES = 4096


async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        async for data in source:
            await sink.send_all(data)


async def with_trio(port: int, to: tuple[str, int]) -> None:
    async def relay(client: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream(*to) as server, trio.open_nursery() as nursery:
            nursery.start_soon(copy, server, client)
            await copy(client, server)
            nursery.cancel_scope.cancel()

    await trio.serve_tcp(relay, port, host="127.0.0.1")


def bare(port: int, to: tuple[str, int]) -> None:
    """For one client, which waits for each short reply."""
    with socket.create_server(("127.0.0.1", port)) as listener, socket.create_connection(to) as server:
        client, _ = listener.accept()
        while data := client.recv(RECEIVE_BYTES):
            server.sendall(data)
            client.sendall(server.recv(RECEIVE_BYTES))


if __name__ == "__main__":
    kind, own, address = sys.argv[1:]
    name, _, other = address.rpartition(":")
    if kind == "bare":
        bare(int(own), (name, int(other)))
    else:
        trio.run(with_trio, int(own), (name, int(other)))
