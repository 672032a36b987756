"""The HTTP app that whatever is served on a host's `http` address is added to."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

import trio
from quart import request
from quart.routing import QuartRule
from quart.wrappers import Response
from quart.wrappers.response import DataBody
from quart_trio import QuartTrio
from quart_trio.wrappers import TrioRequest
from werkzeug.exceptions import RequestEntityTooLarge, RequestTimeout
from werkzeug.routing import Rule

from multiraft.admin.guard import Header
from multiraft.admin.memory import BUSY, DECODED_FACTOR, SMALL_BYTES, MemoryBudget, Reservation
from multiraft.admin.upgrade import refuse_handshake, serve_handshake
from multiraft.admin.uploads import Upload
from multiraft.errors import ProposalDropped
from multiraft.libraries import require_internals
from multiraft.transport.visits import connections_max, kept, lasting, present

CHUNK_BYTES: Final = 256 << 10
"""The HTTP server copies what it is given several times, so it gets a reply in pieces."""
TLS_CHUNK_BYTES: Final = 64 << 10
"""A TLS connection keeps a buffer as large as its largest write."""
PUT_FACTOR: Final = 3
"""Replaces `DECODED_FACTOR` for a body that is stored as it is."""
TOO_MANY_STREAMS: Final = "too many of this host's connections are taken by feeds and other streams"

require_internals("werkzeug", Rule, "_compile_builder")

_exchange: ContextVar[_Exchange] = ContextVar("multiraft_exchange")


class WholeRequest(TrioRequest):
    """Its body is the exchange's `Upload`, which Quart only awaits. `_Exchange.receive` fills it."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.body = cast("Any", _exchange.get().upload)


class MatchingRule(QuartRule):
    """A rule that addresses are matched with, and not built from.

    For the latter werkzeug compiles two functions for each rule, which would be a third of a host's start.
    """

    def _compile_builder(self, append_unknown: bool = True) -> Callable[..., tuple[str, str]]:  # noqa: ARG002
        return _no_address


def _no_address(*_: object, **__: object) -> tuple[str, str]:
    raise NotImplementedError("addresses of these apps are matched, not built")


class _Exchange:
    """One request, and the memory that it has.

    It handles the request's ASGI messages in Quart's place: how Quart feeds a body is private, and differs
    between its releases.
    """

    def __init__(self, receive: Any, send: Any, upload: Upload, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._receive, visit = receive, present()
        self._send = send if visit is None else partial(visit.sending, send)
        self._ending = False
        self.upload, self.running = upload, Reservation()
        self.reply = Reservation(visit)
        self.stay = ExitStack()
        self.connected = trio.CancelScope()

    async def send(self, message: Any) -> None:
        if message["type"] == "http.response.start" and (visit := present()) is not None:
            self.reply.disconnect = visit.stream.socket.close  # until now, delays were not the client's
        elif message["type"] == "http.response.body":
            body, self._ending = message.get("body", b""), not message.get("more_body")
            if body and not self._ending:
                for at in range(0, len(body), self._chunk_bytes):
                    chunk = body[at : at + self._chunk_bytes]
                    self.reply.sent += len(chunk)
                    await self._send({**message, "body": chunk})
                return
        await self._send(message)

    async def receive(self) -> Any:
        while (message := await self._receive())["type"] == "http.request":
            self.upload.append(message.get("body", b""))
            if not message.get("more_body"):
                self.upload.set_complete()
        if message["type"] != "http.disconnect":
            return message
        if self._ending:
            # hypercorn reports it from within the last send, which has yet to restart the idle timer.
            await trio.sleep(1)  # Quart cancels this as soon as the send returns
        self.connected.cancel()
        return await trio.sleep_forever()


class HttpApp(QuartTrio):
    """Quart with bounded bodies, that knows when it has answered everything.

    Args:
        name: Of its logger.
        body_bytes_max: Longer bodies are refused with 413.
        body_hint: What to say to those who send one, beside that.
        body_timeout_s: How long a body may take to arrive.
    """

    request_class = WholeRequest
    url_rule_class = MatchingRule  # type: ignore[assignment]  # Quart has to say the same

    def __init__(self, name: str, *, body_bytes_max: int, body_timeout_s: float, body_hint: str = "") -> None:
        super().__init__(name)
        self.config["MAX_CONTENT_LENGTH"] = body_bytes_max
        self.config["BODY_HINT"] = body_hint
        self.config["BODY_TIMEOUT"] = body_timeout_s
        self.config["RESPONSE_TIMEOUT"] = None
        self.before_request(self._take_body)
        self.after_request(self._hold_answer)
        self.memory = MemoryBudget()
        self.replies = self.memory.replies
        self.guards: dict[str, Callable[[Header], bool]] = {}
        """By the longest prefix of its path: whether a request's credentials make its body worth keeping."""
        self._arriving: dict[Upload, float] = {}
        self.body_limits: dict[str, int] = {}
        """Paths that have another limit than `body_bytes_max`."""
        self.upgrades: set[str] = set()
        """Paths whose GET route can `accept` a WebSocket (upgrade.py)."""
        self.before_close: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """While requests are still served."""
        self.send_away: Callable[[], bool] = lambda: False
        """Called when the host closes, until it returns False. Meanwhile connections stay open."""
        self._under_way = 0
        self._idle = trio.lowlevel.ParkingLot()
        self._at_close: list[Callable[[], None]] = []
        self._beside: list[Callable[[], Awaitable[None]]] = []

    def at_close(self, end: Callable[[], None]) -> None:
        """Have `end` called when the host closes: it brings answers to an end that have none."""
        self._at_close.append(end)

    def beside(self, task: Callable[[], Awaitable[None]]) -> None:
        """Have `task` run for as long as the app is served."""
        self._beside.append(task)

    def reservation(self) -> Reservation:
        """The current request's place in the reply budget, which is released when the request ends."""
        return _exchange.get().reply

    def try_stay(self) -> bool:
        """Let the current request last as long as its client likes. False: others need the connection."""
        return _exchange.get().stay.enter_context(lasting())

    async def bounded(self, read: Callable[[], Awaitable[Response]]) -> Response:
        """Return the reply of `read` once it fits the reply budget. `read` may be called again for that."""
        reservation = self.reservation()
        while True:
            reply = await read()
            size = reply.content_length or 0
            if self.replies.try_reserve(reservation, size):
                return reply
            del reply
            await self.replies.reserve(reservation, size)

    async def run_beside(self) -> None:
        """Run what is to run, until cancelled."""
        async with trio.open_nursery() as nursery:
            for task in self._beside:
                nursery.start_soon(task)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self._under_way += 1
        limit = self.body_limits.get(scope.get("path"), self.config["MAX_CONTENT_LENGTH"])
        upload = Upload(self.memory, self._arriving, limit, partial(self._is_authorized, scope))
        exchange = _Exchange(
            receive, send, upload, TLS_CHUNK_BYTES if scope.get("scheme") == "https" else CHUNK_BYTES
        )
        _exchange.set(exchange)
        try:
            with exchange.stay, exchange.connected:
                if scope["type"] == "websocket" and scope["path"] in self.upgrades:
                    await serve_handshake(self, scope, send)
                elif scope["type"] == "websocket":
                    await refuse_handshake(send)
                else:
                    await super().__call__(scope, exchange.receive, exchange.send)
        finally:
            upload.clear()
            self.memory.running.release(exchange.running)
            self.replies.release(exchange.reply)
            self._under_way -= 1
            if self._under_way == 0:
                self._idle.unpark_all()

    async def finish(self) -> None:
        """Return when no request is under way. Answers without an end are brought to one."""
        for end in self._at_close:
            end()
        while self._under_way:
            await self._idle.park()

    def _is_authorized(self, scope: Any) -> bool:
        prefix = max(filter(scope["path"].startswith, self.guards), key=len, default=None)
        headers = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in [*scope["headers"]][::-1]
        }
        return prefix is None or self.guards[prefix](headers.get)

    async def _take_body(self) -> Response | None:
        """Before every request, those that will be refused included: see `Upload`."""
        exchange = _exchange.get()
        upload = exchange.upload
        with trio.move_on_after(self.config["BODY_TIMEOUT"]) as waiting:
            await upload.wait_complete()
        if waiting.cancelled_caught:
            raise RequestTimeout
        if upload.size > upload.max_bytes:
            hint = self.config["BODY_HINT"]
            raise RequestEntityTooLarge(f"the body has more than {upload.max_bytes} bytes{hint}")
        upload.check_length(request.scope["headers"])
        if upload.refused:
            return _busy(BUSY, "no")
        # Connections that have sent no whole request may be closed to make room for others.
        exchange.stay.enter_context(kept())
        if upload.size > SMALL_BYTES and not upload.unauthorized:
            factor = PUT_FACTOR if request.method == "PUT" else DECODED_FACTOR
            try:
                await self.memory.admit(exchange.running, factor * upload.size)
            except ProposalDropped:
                return _busy(BUSY, "no")
            upload.release()
        return None

    async def _hold_answer(self, answer: Response) -> Response:
        exchange, size = _exchange.get(), answer.content_length or 0
        exchange.upload.clear()
        self.memory.running.release(exchange.running)
        is_stream = answer.status_code == 200 and not size and not isinstance(answer.response, DataBody)
        if is_stream and not self.try_stay():
            return _busy(TOO_MANY_STREAMS, "no")
        if not self.replies.try_reserve(exchange.reply, size):  # it cannot be built again later
            if not self.memory.try_hold(size):
                return _busy(BUSY, "no" if request.method == "GET" else "maybe")
            exchange.stay.callback(self.memory.drop, size)
        return answer


def clients_max(wanted: int) -> int:
    """How many connections a further port may have, so that HTTP, the log and RocksDB still get files."""
    return min(wanted, 2 * connections_max(wanted))


def _busy(reason: str, applied: str) -> Response:
    refusal = {"error": "busy", "reason": reason, "applied": applied}
    return Response(json.dumps(refusal), 503, {"Retry-After": "1"}, content_type="application/json")
