"""An accepted connection, of which one stream may be read past the library that serves it.

hypercorn reads and writes it as it would the socket. On the way in, frames of HTTP/2 are counted off, so that
the handler of a lane can `take` the connection in between two of them: from then on the handler's own
task reads the socket, and hypercorn waits for frames that are not the lane's DATA.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from multiraft.runtime.poller import Standby
from multiraft.transport.entrance import Stream
from multiraft.transport.http2 import Receiving
from multiraft.transport.records import below_tls, records_of

READ_BYTES: Final = 1 << 16
BURST_BYTES: Final = 1 << 20
"""The size of a read that follows a large one. For a small frame, so large a buffer would cost too much."""
BACKLOG_BYTES_MAX: Final = 4 << 20
"""Frames that hypercorn has not read yet. Above this the connection ends."""


class UnreadStream:
    """A stream from which `unread` was read already: the next reader gets that first."""

    def __init__(self, stream: Stream, unread: bytes) -> None:
        self._stream = stream
        self._unread = unread

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if not self._unread:
            return await self._stream.receive_some(max_bytes)
        await trio.lowlevel.checkpoint()
        size = max_bytes or len(self._unread)
        data, self._unread = self._unread[:size], self._unread[size:]
        return data


class AcceptedStream:
    """Everything but `receive_some` and `aclose` is the stream's own.

    Args:
        frame_bytes: The largest frame that the other side may send.
        window_bytes: What it may send ahead on a lane.
    """

    def __init__(self, stream: Stream, frame_bytes: int, window_bytes: int) -> None:
        self._stream = stream
        self._socket, self._tls = below_tls(stream).socket, records_of(stream)
        self._read_from = os.read if self._tls is None else self._tls.read_from
        self._receiving = Receiving(frame_bytes, window_bytes)
        self._others = b""
        """For hypercorn."""
        self._data = b""
        """Of the lane."""
        self._ended = False
        self._read_bytes = READ_BYTES
        self._reading: trio.CancelScope | None = None
        """hypercorn's read of the socket, while there is one."""
        self._left: trio.Event | None = None
        """Set once hypercorn has left the socket to the lane."""
        self._news = trio.Event()
        self._standby: Standby | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """The next bytes for hypercorn; none at the end."""
        while not self._others and not self._ended:
            if self._receiving.stream:
                self._news = trio.Event()
                await self._news.wait()
                continue
            # Cut short by `take`; a read that is cancelled has taken nothing.
            with trio.CancelScope() as self._reading:
                try:
                    self._put(await self._stream.receive_some(max_bytes))
                finally:
                    self._reading = None
                    if self._left is not None:
                        self._left.set()
        others, self._others = self._others, b""
        return others

    async def aclose(self) -> None:
        """Close the stream. The lane ends with it."""
        if self._standby is not None:
            self._standby.resume(trio.ClosedResourceError())
            self._standby = None  # its step refers to this object, in a cycle
        await self._stream.aclose()

    def _put(self, data: bytes | bytearray) -> None:
        # A lane keeps reading while hypercorn is blocked, for example on PING replies that are never read.
        if data and len(self._others) <= BACKLOG_BYTES_MAX:
            others, taken = self._receiving.feed(bytes(data))
            self._others += others
            self._data += taken
        else:
            self._ended = True
            self._receiving.give_back()

    def take(self, heard: int) -> bool:
        """Whether the lane's DATA comes by `read_data` now.

        Args:
            heard: Bytes of the body that came through hypercorn; what it still holds must come first.
        """
        if self._receiving.stream:
            return True
        if not self._receiving.take(heard):
            return False
        if self._reading is not None:
            self._left = trio.Event()
            self._reading.cancel()
        return True

    async def read_data(self, offer: Callable[[bytes], bool]) -> bytes | None:
        """The next bytes of the lane. None: the lane is over, and hypercorn knows why.

        Args:
            offer: Gets bytes of the lane as they come, while the task sleeps on (poller.py). Returns
                whether the task has something to do. Then, or when a `grant` is due, no bytes are returned.
        """
        if self._left is not None:
            await self._left.wait()  # its last read may bring something of the lane
            self._left = None
        if not self._data and self._receiving.stream:
            try:
                if self._tls is not None and (ahead := self._tls.read_ahead()):
                    self._put(ahead)
                elif self._socket.fileno() < 0:
                    self._put(b"")
                else:
                    self._standby = Standby(partial(self._read, self._socket.fileno(), offer))
                    await self._standby.read(self._socket.fileno())
            except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
                self._put(b"")
            if self._others or not self._receiving.stream:
                self._news.set()
        elif not self._data:
            return None
        data, self._data = self._data, b""
        return data

    def _read(self, file: int, offer: Callable[[bytes], bool]) -> bool:
        """A step: the socket can be read."""
        try:
            data = self._read_from(file, self._read_bytes)
        except BlockingIOError:
            return False
        self._read_bytes = BURST_BYTES if len(data) >= READ_BYTES else READ_BYTES
        self._put(data)
        if not self._receiving.stream:
            return True
        if self._others:  # mostly a PING: the data beside it does not wait for the task
            self._news.set()
        data, self._data = self._data, b""
        return offer(data) or self._receiving.owes

    def grant(self) -> bytes:
        """What to send once everything that came is handled: an update of the window, or nothing."""
        return self._receiving.grant()

    def give_back(self) -> None:
        """Leave to hypercorn whatever still comes."""
        self._receiving.give_back()
        self._news.set()
