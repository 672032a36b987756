"""The HTTP routes of a service: POSTs and WebSockets."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial

from quart import Response, request

from multiraft.admin.guard import check_origin
from multiraft.admin.upgrade import Upgraded, accept
from multiraft.admin.web import TOO_MANY_STREAMS, HttpApp
from multiraft.errors import ProposalDropped
from multiraft.failover import CLUSTER_HEADER, MISDIRECTED, is_same_cluster
from multiraft.remote import wire
from multiraft.remote.frames import SUBPROTOCOL
from multiraft.remote.messages import Message
from multiraft.served.base import CLIENT, BaseService
from multiraft.served.connection import Connection
from multiraft.values import dumps


def add_routes(app: HttpApp, path: str, service: BaseService, refusal: Callable[[], Response | None]) -> None:
    """Serve POSTs and WebSockets at `path`."""
    app.body_limits[path], connections = service.request_bytes, set[Connection]()

    async def run(message: Message) -> Response:
        return _reply(dumps([None, await service.run(message)]))

    async def handle() -> Response:
        if (refused := refusal()) is not None:
            return refused
        if request.mimetype != wire.MEDIA_TYPE:
            return Response(f"Content-Type must be {wire.MEDIA_TYPE}\n", 415, content_type="text/plain")
        if (unready := service.refusal()) is not None:
            return _reply(wire.encode_error(unready))
        CLIENT.set(request.remote_addr)
        body = await request.get_data(cache=True, as_text=False, parse_form_data=False)
        try:
            message, size = await service.decode(body)
            if message.is_poll and not app.try_stay():
                return _reply(wire.encode_error(ProposalDropped(TOO_MANY_STREAMS)))
            with app.memory.holding(size):
                if message.is_read:
                    return await app.bounded(partial(run, message))
                return await run(message)
        except wire.REPORTED as error:
            return _reply(wire.encode_error(error))

    async def upgrade() -> Response:
        if (refused := refusal()) is not None:
            return refused
        # Browsers let any page open a WebSocket, without a preflight.
        if foreign := check_origin(request.headers.get("Origin"), request.headers.get("Host")):
            return _refused(403, "forbidden", foreign.reason)
        return accept(
            SUBPROTOCOL, partial(serve, request.remote_addr, wire.WITHDRAWS_HEADER in request.headers)
        )

    async def serve(client: str | None, withdraws: bool, upgraded: Upgraded) -> None:
        CLIENT.set(client)
        connections.add(connection := Connection(upgraded, service, app.memory, withdraws))
        try:
            await connection.run()
        finally:
            connections.remove(connection)

    def close() -> None:
        service.end_polls()
        for connection in connections:
            connection.close()

    app.add_url_rule(path, path, handle, methods=["POST"])
    app.add_url_rule(path, f"GET {path}", upgrade, methods=["GET"])
    app.upgrades.add(path)
    app.at_close(close)
    app.before_close = service.guide.send_on


def refuse_other_clusters(
    app: HttpApp, identity: Callable[[], str], headers: Callable[[], Mapping[str, str]]
) -> None:
    async def before() -> Response | None:
        expected = request.headers.get(CLUSTER_HEADER)
        if expected is None or is_same_cluster(expected, identity()):
            return None
        return _refused(MISDIRECTED, "wrong_cluster", "this host belongs to another cluster")

    async def after(response: Response) -> Response:
        if CLUSTER_HEADER in request.headers and response.status_code not in (401, 403, MISDIRECTED):
            response.headers.update(headers())
        return response

    app.before_request(before)
    app.after_request(after)


def _refused(status: int, code: str, reason: str) -> Response:
    body = json.dumps({"error": code, "reason": reason, "applied": "no"})
    return Response(body, status, content_type="application/json")


def _reply(body: bytes) -> Response:
    return Response(body, content_type=wire.MEDIA_TYPE)
