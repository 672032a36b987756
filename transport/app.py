"""The app that answers other hosts: a handler for each path, over ASGI.

A request's body is pulled: what the handler does not take stays in hypercorn's short queue, then in the
kernel, then with the sender. An answer may last as long as a session. It ends as soon as the client is gone.

There is no framework in between: for a few paths it would only take time to load.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import attrs
import trio

DRAIN_BYTES: Final = 16 << 20
DRAIN_S: Final = 1.0


class Disconnected(Exception):
    """The client is gone, or has reset the stream."""


class Body:
    """A request's body, which is read when the handler asks, and not before.

    Args:
        receive: Of the request (ASGI).
    """

    def __init__(self, receive: Callable[[], Awaitable[Any]]) -> None:
        self._receive = receive
        self._finished = False
        self.disconnected = False
        """The client is gone: there is nobody to answer."""

    def __aiter__(self) -> Body:
        return self

    async def __anext__(self) -> bytes:
        """The next bytes. Raises: Disconnected before the body's end."""
        if self._finished:
            raise StopAsyncIteration
        message = await self._next_message()
        if message is None:
            raise Disconnected
        self._finished = not message.get("more_body", False)
        body: bytes = message.get("body", b"")
        if not body and self._finished:
            raise StopAsyncIteration
        return body

    async def _next_message(self) -> dict[str, Any] | None:
        # hypercorn says once that the client is gone; a second `receive` would wait for ever.
        if self.disconnected:
            return None
        message: dict[str, Any] = await self._receive()
        if message["type"] == "http.request":
            return message
        self.disconnected = True
        return None

    async def read_into(self, whole: bytearray, max_bytes: int) -> bool:
        """Add the rest to `whole`. False: that has grown beyond `max_bytes`. Raises: Disconnected."""
        async for chunk in self:
            whole += chunk
            if len(whole) > max_bytes:
                return False
        return len(whole) <= max_bytes

    async def drain(self) -> None:
        """Forget the rest of a body that the handler did not want, within reason.

        An answer in the middle of a body makes hypercorn trip over the rest of it, and then
        the client never sees why it was refused.
        """
        size = 0
        with trio.move_on_after(DRAIN_S):
            while not self._finished and size < DRAIN_BYTES:
                message = await self._next_message()
                if message is None:
                    break
                size += len(message.get("body", b""))
                self._finished = not message.get("more_body", False)

    async def wait_disconnected(self) -> None:
        """Take and forget whatever still comes, until the client is gone."""
        while await self._next_message() is not None:
            pass


@attrs.frozen
class Answer:
    """What a handler returns.

    Attributes:
        content: All of it, or parts as they come, for as long as the answer lasts.
    """

    status: int
    content_type: str
    content: bytes | AbstractAsyncContextManager[AsyncIterator[bytes]]


Handler = Callable[[Body, str], Awaitable[Answer]]
"""Gets the request's body, and what follows a path that ends with a slash."""


class App:
    """An ASGI app of handlers for POST."""

    def __init__(self) -> None:
        self._handlers: dict[str, Handler] = {}

    def route(self, path: str, handler: Handler) -> None:
        """Have `handler` answer at `path`. One that ends with a slash stands for all paths below it."""
        self._handlers[path] = handler

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            raise NotImplementedError("nothing is to be done before or after")
        if scope["type"] != "http":
            await send({"type": "websocket.close"})  # status 403
            return
        body = Body(receive)
        if any(name == b"origin" for name, _ in scope["headers"]):  # any page can POST to a loopback address
            answer = Answer(403, "text/plain", b"Other hosts are served here, and no browsers.\n")
        else:
            answer = await self._answer(scope["method"], scope["path"], body)
        await body.drain()
        if body.disconnected:
            # hypercorn's sending task ended with the connection; an answer would wait for it for ever.
            return
        # An answer may last as long as a session, and must end as soon as the client is gone, not when we
        # next have something to send. The queue must be drained meanwhile, or hypercorn's own tasks block on
        # it.
        async with trio.open_nursery() as nursery:

            async def until_disconnected() -> None:
                await body.wait_disconnected()
                nursery.cancel_scope.cancel()

            nursery.start_soon(until_disconnected)
            await _send(answer, send)
            nursery.cancel_scope.cancel()

    async def _answer(self, method: str, path: str, body: Body) -> Answer:
        handler, rest = self._handlers.get(path), ""
        if handler is None:
            above, _, rest = path.rpartition("/")
            handler = self._handlers.get(above + "/")
        if handler is None:
            return Answer(404, "text/plain", b"Other hosts are served here, and there is no such path.\n")
        if method != "POST":
            return Answer(405, "text/plain", b"Other hosts are served here, and they use POST.\n")
        return await handler(body, rest)


async def _send(answer: Answer, send: Any) -> None:
    headers = [(b"content-type", answer.content_type.encode())]
    start = {"type": "http.response.start", "status": answer.status, "headers": headers}
    if isinstance(answer.content, bytes):
        headers.append((b"content-length", b"%d" % len(answer.content)))
        await send(start)
        await send({"type": "http.response.body", "body": answer.content, "more_body": False})
        return
    # Before anything is awaited: whoever makes the parts has to hear of their end, however early it comes.
    async with answer.content as parts:
        await send(start)
        async for part in parts:
            await send({"type": "http.response.body", "body": part, "more_body": True})
    await send({"type": "http.response.body", "body": b"", "more_body": False})
