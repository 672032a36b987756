"""The HTTP app that whatever is served on a host's `http` address is added to."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, Final, cast

import trio
from quart import current_app, request
from quart.routing import QuartRule
from quart.wrappers import Response
from quart_trio import QuartTrio
from quart_trio.wrappers import TrioRequest
from quart_trio.wrappers.request import TrioBody
from werkzeug.exceptions import RequestEntityTooLarge, ServiceUnavailable

from multiraft.admin.reply_budget import ReplyBudget, Reservation
from multiraft.transport.visits import kept, present

BYTES_MAX: Final = 256 << 20
"""Memory that all requests and answers of a process may hold together. Clients may send large bodies, or read
no answers."""


BUSY: Final = "too many large requests and responses are in flight; try again"


class Share:
    """The share of that memory that one request holds until it is answered."""

    held = 0
    """Of all of them."""

    def __init__(self) -> None:
        self._bytes = 0

    def take(self, count: int) -> bool:
        """False: there is no room for so many more."""
        if Share.held + count > BYTES_MAX:
            return False
        Share.held += count
        self._bytes += count
        return True

    def give_back(self) -> None:
        Share.held -= self._bytes
        self._bytes = 0


_share: ContextVar[Share] = ContextVar("multiraft_share")
_stay: ContextVar[ExitStack] = ContextVar("multiraft_stay")


class WholeBody(TrioBody):
    """A request's body. A body that is too long is read to its end, and dropped.

    Quart would answer at once. But httpx and others go on sending after an early answer, and hypercorn 0.18
    then ends the connection: the client would never see the 413.
    """

    def __init__(self, expected_content_length: int | None, max_content_length: int | None) -> None:
        super().__init__(expected_content_length, None)
        self._max_bytes = max_content_length
        self._bytes = 0
        self._share = _share.get()
        self.refused = False
        """There is no room for it, as others hold too much."""

    def append(self, data: bytes) -> None:
        self._bytes += len(data)
        self.refused = self.refused or not self._share.take(len(data))
        if self.too_long or self.refused:
            self._share.give_back()
            self.clear()
        else:
            super().append(data)

    @property
    def too_long(self) -> bool:
        return self._max_bytes is not None and self._bytes > self._max_bytes


class WholeRequest(TrioRequest):
    body_class = WholeBody

    def __init__(self, *args: Any, **options: Any) -> None:
        limit = options["max_content_length"] = options["scope"]["body_bytes_max"]
        super().__init__(*args, **options)
        self.max_content_length = limit


class MatchingRule(QuartRule):
    """A rule that addresses are matched with, and not built from.

    For the latter werkzeug compiles two functions for each rule, which would be a third of a host's start.
    """

    def _compile_builder(self, append_unknown: bool = True) -> Callable[..., tuple[str, str]]:  # noqa: ARG002
        return _no_address


def _no_address(*_: object, **__: object) -> tuple[str, str]:
    raise NotImplementedError("addresses of these apps are matched, not built")


class _Exchange:
    """Holds back `http.disconnect` while the end of the reply is being sent.

    hypercorn reports it from within that send, and Quart would cancel the send before it has restarted the
    connection's idle timer.
    """

    def __init__(self, receive: Any, send: Any) -> None:
        self._receive, self._send = receive, send
        self._ending = False

    async def send(self, message: Any) -> None:
        self._ending = message["type"] == "http.response.body" and not message.get("more_body")
        await self._send(message)

    async def receive(self) -> Any:
        message = await self._receive()
        if self._ending and message["type"] == "http.disconnect":
            await trio.sleep(1)  # Quart cancels this as soon as the send returns
        return message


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
        self.before_request(_take_body)
        self.after_request(_hold_answer)
        self.replies = ReplyBudget()
        self.body_limits: dict[str, int] = {}
        """Paths that have another limit than `body_bytes_max`."""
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
        visit = present()
        reservation = Reservation(visit, (lambda: None) if visit is None else visit.stream.socket.close)
        _stay.get().callback(self.replies.release, reservation)
        return reservation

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
        scope["body_bytes_max"] = self.body_limits.get(scope.get("path"), self.config["MAX_CONTENT_LENGTH"])
        share = Share()
        _share.set(share)
        try:
            with ExitStack() as stay:
                _stay.set(stay)
                exchange = _Exchange(receive, send)
                await super().__call__(scope, exchange.receive, exchange.send)
        finally:
            share.give_back()
            self._under_way -= 1
            if self._under_way == 0:
                self._idle.unpark_all()

    async def finish(self) -> None:
        """Return when no request is under way. Answers without an end are brought to one."""
        for end in self._at_close:
            end()
        while self._under_way:
            await self._idle.park()


async def _take_body() -> None:
    """Before every request, those that will be refused included: see `WholeBody`."""
    await request.get_data()
    body = cast("WholeBody", request.body)
    if body.too_long:
        hint = current_app.config["BODY_HINT"]
        raise RequestEntityTooLarge(f"the body has more than {request.max_content_length} bytes{hint}")
    if body.refused:
        raise ServiceUnavailable(BUSY)
    # Connections that have sent no whole request may be closed to make room for others.
    _stay.get().enter_context(kept())


async def _hold_answer(answer: Response) -> Response:
    if _share.get().take(answer.content_length or 0):
        return answer
    refusal = {"error": "busy", "reason": BUSY, "applied": "no" if request.method == "GET" else "maybe"}
    return Response(json.dumps(refusal), 503, content_type="application/json")
