"""The demo's clients: pipelines of Redis' protocol, over connections that are used again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import hiredis
import trio

RECEIVE_BYTES = 65536
ANSWER_S = 45.0
"""Longer than a host tries, as the host's answer says more than a timeout."""


class RedisDoor:
    """One host's port for Redis' clients."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._idle: list[tuple[trio.SocketStream, hiredis.Reader]] = []

    async def ask(self, commands: Sequence[Sequence[bytes]]) -> list[Any]:
        """The replies of a pipeline, errors among them; fewer than commands if the host is lost meanwhile, or
        says nothing more for `ANSWER_S`.

        Raises:
            OSError: There is no connection, and nothing was sent.
        """
        replies: list[Any] = []
        with trio.move_on_after(ANSWER_S):
            stream, reader = self._idle.pop() if self._idle else await self._connect()
            try:
                await stream.send_all(b"".join(map(_packed, commands)))
                while len(replies) < len(commands):
                    reply = reader.gets()
                    if reply is not False:
                        replies.append(reply)
                    elif data := await stream.receive_some(RECEIVE_BYTES):
                        reader.feed(data)
                    else:
                        break
            except trio.BrokenResourceError:
                pass
            finally:
                if len(replies) == len(commands):
                    self._idle.append((stream, reader))
                else:
                    await trio.aclose_forcefully(stream)
        return replies

    async def _connect(self) -> tuple[trio.SocketStream, hiredis.Reader]:
        host, _, port = self.address.rpartition(":")
        return await trio.open_tcp_stream(host, int(port)), hiredis.Reader()

    async def aclose(self) -> None:
        """Close the connections: also those to a host that has ended since."""
        while self._idle:
            await trio.aclose_forcefully(self._idle.pop()[0])


def _packed(words: Sequence[bytes]) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
