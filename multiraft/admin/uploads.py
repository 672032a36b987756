"""Request bodies, which count towards the memory budget while they arrive."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Generator, Iterable
from typing import Any

import trio
from werkzeug.exceptions import BadRequest, Unauthorized

from multiraft.admin.memory import SMALL_BYTES, STALL_S, MemoryBudget


class Upload:
    """A request's body. One that is too long, unauthorized or over the budget is read to its end and dropped.

    Quart would answer at once. But httpx and others go on sending after an early answer, and hypercorn 0.18
    then ends the connection: the client would never see the refusal.

    Args:
        arriving: The app's incomplete bodies, with the time of their last progress, oldest first.
        is_authorized: Checks the request's headers.
    """

    def __init__(
        self,
        memory: MemoryBudget,
        arriving: dict[Upload, float],
        max_bytes: int,
        is_authorized: Callable[[], bool],
    ) -> None:
        self._complete = trio.Event()
        self._memory, self._arriving, self._is_authorized = memory, arriving, is_authorized
        self.max_bytes = max_bytes
        self.size = self._held = 0
        self.refused = self.unauthorized = False
        self._chunks: list[bytes | bytearray] = []

    def append(self, data: bytes) -> None:
        if self.size <= SMALL_BYTES < self.size + len(data):
            self.unauthorized = not self._is_authorized()
        self.size += len(data)
        if self.refused or self.unauthorized or self.size > self.max_bytes:
            self.clear()
        elif data and self._hold(len(data)):
            if self._chunks and len(self._chunks[-1]) < SMALL_BYTES:
                self._chunks[-1] += data
            else:
                self._chunks.append(data)

    def _hold(self, size: int) -> bool:
        arriving, now = self._arriving, trio.current_time()
        arriving.pop(self, None)
        while not self._memory.try_hold(size, self._held):
            oldest = next(iter(arriving), None)
            loser = oldest if oldest is not None and now - arriving[oldest] >= STALL_S else self
            loser.refused = True
            loser.clear()
            if loser is self:
                return False
        self._held += size
        arriving[self] = now
        return True

    def set_complete(self) -> None:
        self._arriving.pop(self, None)
        self._complete.set()

    async def wait_complete(self) -> None:
        await self._complete.wait()

    def check_length(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Raise `BadRequest` if the complete body is shorter than its `Content-Length`.

        The server lets that through when an HTTP/2 stream ends with headers or trailers, and when an
        HTTP/1.1 body is chunked as well.
        """
        try:
            announced = max((int(value) for name, value in headers if name == b"content-length"), default=0)
        except ValueError:
            raise BadRequest("Content-Length is not a number") from None
        if self.size < announced:
            raise BadRequest(f"the body has {self.size} bytes, but Content-Length announced {announced}")

    async def __aiter__(self) -> AsyncIterator[bytes]:
        yield await self

    def __await__(self) -> Generator[Any, None, bytes]:
        yield from self.wait_complete().__await__()
        if self.unauthorized:  # a handler must never take a dropped body for an empty one
            raise Unauthorized
        whole = b"".join(self._chunks)
        self._chunks = [whole]
        return whole

    def release(self) -> None:
        """Stop counting the body as held."""
        self._memory.drop(self._held)
        self._held = 0

    def clear(self) -> None:
        self._arriving.pop(self, None)
        self._chunks.clear()
        self.release()
