"""Hands a connection that asks for a WebSocket to a route, which then reads the socket itself.

The handshake is served as an ordinary GET, so the route's access rules and error pages apply to it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, cast

import trio
from quart import Response, request
from websockets.utils import accept_key

from multiraft.transport.asgi import App, take_connection
from multiraft.transport.visits import Visit, lasting, present

_ACCEPTED: Final = "multiraft.accepted"


class Upgraded(NamedTuple):
    stream: trio.abc.Stream
    visit: Visit
    idle_s: float


def accept(subprotocol: str, serve: Callable[[Upgraded], Awaitable[None]]) -> Response:
    """The response of a route that wants `serve` to get the current request's connection."""
    scope = cast("dict[str, Any]", request.scope)
    if _ACCEPTED not in scope or subprotocol not in scope["subprotocols"]:
        reason = f"use POST, or a WebSocket over HTTP/1.1 with the subprotocol {subprotocol}\n"
        return Response(reason, 426, content_type="text/plain")
    head = (
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        f"Sec-WebSocket-Accept: {accept_key(request.headers['Sec-WebSocket-Key'])}\r\n"
        f"Sec-WebSocket-Protocol: {subprotocol}\r\n\r\n"
    )
    scope[_ACCEPTED] += head.encode(), serve
    return Response(b"")


async def serve_handshake(app: App, scope: Any, send: Any) -> None:
    accepted, unread = list[Any](), [{"type": "http.request", "body": b""}]

    async def receive() -> Any:
        return unread.pop() if unread else await trio.sleep_forever()

    async def refuse(message: Any) -> None:
        if not accepted:
            await send(message | {"type": f"websocket.{message['type']}"})

    as_get = scope | {"type": "http", "method": "GET", "scheme": scope["scheme"].replace("ws", "http")}
    await app(as_get | {_ACCEPTED: accepted} if scope["http_version"] == "1.1" else as_get, receive, refuse)
    if accepted and (visit := present()) is not None:
        head, serve = accepted
        with lasting() as may_stay:
            if may_stay:
                async with take_connection() as (stream, idle_s):
                    await stream.send_all(head)
                    await serve(Upgraded(stream, visit, idle_s))
            else:  # the client continues with POST
                await refuse_handshake(send, 503, b"")


async def refuse_handshake(
    send: Any, status: int = 404, reason: bytes = b"there is no WebSocket at this path\n"
) -> None:
    headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(reason))]
    await send({"type": "websocket.http.response.start", "status": status, "headers": headers})
    await send({"type": "websocket.http.response.body", "body": reason})
