"""The HTTP route that `connect` talks to."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import trio
from quart import Response, request

from multiraft.admin.web import HttpApp
from multiraft.errors import HostUnreachable
from multiraft.ranges.database import Database
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.model.values import dumps
from multiraft.ranges.remote import wire
from multiraft.ranges.remote.service import READS, Service

INLINE_BYTES_MAX: Final = 16 << 10
"""A longer body is decoded in a thread, so that heartbeats continue."""


def serve_clients(
    app: HttpApp,
    db: Database,
    functions: Mapping[str, AnyFunction],
    *,
    refusal: Callable[[], Response | None],
    not_ready: Callable[[], str | None],
) -> Service:
    """Add the route for `connect` to an app.

    Args:
        functions: Those of the database's functions that clients may call, by the names that they use.
        refusal: Checks the current request's credentials, and returns the reply if it is refused.
        not_ready: Returns why requests cannot be served yet, or None.
    """
    service, decoding = Service(db, functions), trio.CapacityLimiter(1)

    async def run(message: object) -> Response:
        return _reply(dumps([None, await service.run(message)]))

    async def handle() -> Response:
        if (refused := refusal()) is not None:
            return refused
        if request.mimetype != wire.MEDIA_TYPE:
            return Response(f"Content-Type must be {wire.MEDIA_TYPE}\n", 415, content_type="text/plain")
        if (reason := not_ready()) is not None:
            return _reply(wire.encode_error(HostUnreachable(f"the host is not ready: {reason}")))
        body = await request.get_data(cache=True, as_text=False, parse_form_data=False)
        try:
            if len(body) <= INLINE_BYTES_MAX:
                message, size = wire.decode_request(body)
            else:
                message, size = await trio.to_thread.run_sync(wire.decode_request, body, limiter=decoding)
            with service.sessions.holding(size):
                if isinstance(message, list) and message and message[0] in READS:
                    return await app.bounded(partial(run, message))
                return await run(message)
        except wire.REPORTED as error:
            return _reply(wire.encode_error(error))

    app.add_url_rule(wire.PATH, wire.PATH, handle, methods=["POST"])
    app.body_limits[wire.PATH] = max(wire.BODY_BYTES_MAX, app.config["MAX_CONTENT_LENGTH"])
    app.at_close(service.end_polls)
    return service


def _reply(body: bytes) -> Response:
    return Response(body, content_type=wire.MEDIA_TYPE)
