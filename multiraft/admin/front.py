"""Answers probes on a host's `http` address, from before the host is open until it is closed.

Orchestrators and Prometheus ask three things. Only the last needs a token, and only with a secret:

    GET /health    200 as long as the process serves, while it starts as well
    GET /ready     200, or 503 and why the host should get no requests now. With a full disk it is ready, as
                   what makes room comes through it; `notes` say so
    GET /metrics   what the host counts (metrics.py)

All else waits for the app, for a moment; then it is told why the host still starts.
"""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import trio

from multiraft.admin.failures import Failure
from multiraft.admin.tokens import NEEDS_TLS, NO_TOKENS, Tokens
from multiraft.admin.upgrade import refuse_handshake
from multiraft.admin.web import HttpApp
from multiraft.exposure import is_loopback
from multiraft.transport.app import Body

Reasons = Callable[[], Awaitable[tuple[str, ...]]]
"""Why the host is not ready; nothing: it is."""

Notes = Callable[[], tuple[str, ...]]
"""What is wrong with a host that is ready all the same."""

Metrics = Callable[[str], Awaitable[tuple[bytes, str]]]
"""The page of metrics and its content type, for a header `Accept`."""

PROBES: Final = ("/health", "/ready")

WAIT_S: Final = 5.0
"""For a host that starts: a moment passes unnoticed, and who waits for longer learns why."""


class Machine(Protocol):
    """Answers for all hosts that share a port."""

    async def readiness(self) -> tuple[Sequence[str], Sequence[str]]: ...

    async def metrics(self, accept: str) -> tuple[bytes, str]: ...


class Front:
    """An ASGI app that answers probes, and has another one answer the rest.

    Args:
        tokens: Those of the secret.
        configured: Other tokens, which are good for `/metrics` too.
    """

    def __init__(self, tokens: Tokens = NO_TOKENS, configured: Sequence[str | None] = ()) -> None:
        self._tokens, self._configured = tokens, configured
        self._app: HttpApp | None = None
        self._reasons: Reasons = self._starting
        self._waits = ""
        self._notes: Notes = tuple
        self._metrics: Metrics | None = None
        self._there = trio.Event()
        self._machine: Machine | None = None
        self._own_port = 0

    def combine(self, machine: Machine, own_port: int) -> None:
        """`/ready` and `/metrics` describe the whole machine, except on this host's own port."""
        self._machine, self._own_port = machine, own_port

    def _machine_at(self, scope: Any) -> Machine | None:
        return self._machine if self._machine and scope["server"][1] != self._own_port else None

    def open(self, app: HttpApp, reasons: Reasons, metrics: Metrics, notes: Notes) -> None:
        """The host is there: `app` answers from now on."""
        self._app, self._reasons, self._metrics, self._notes = app, reasons, metrics, notes
        self._there.set()

    def tell(self, waits: str) -> None:
        """What the host waits for, while it starts."""
        self._waits = waits

    async def _starting(self) -> tuple[str, ...]:
        return (f"the host is starting: {self._waits}" if self._waits else "the host is starting",)

    async def probes_only(self, scope: Any, receive: Any, send: Any) -> None:
        """The ASGI app of `probe_http`, which has no authentication and must never reach the main app."""
        if _is_probe(scope):
            await self(scope, receive, send)
        elif scope["type"] == "websocket":
            await refuse_handshake(send)
        elif scope["type"] == "http":
            reason = "this port serves only GET /health and GET /ready"
            await _answer(
                send, 404, {"error": "no_such_path", "reason": reason}, body=scope["method"] != "HEAD"
            )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if _is_probe(scope):
            reasons: Sequence[str] = ()
            told: dict[str, object] = {"healthy": True}
            if scope["path"] == "/ready":
                machine = self._machine_at(scope)
                reasons, notes = (
                    await machine.readiness() if machine else (await self._reasons(), self._notes())
                )
                told = {"ready": not reasons, "reasons": reasons}
                if notes:
                    told["notes"] = notes
            await _answer(send, 503 if reasons else 200, told, body=scope["method"] == "GET")
            return
        if (failure := self._refusal(scope)) is not None:
            await _refuse(scope, receive, send, failure)
            return
        if _is_event_source(scope):
            send = _reconnecting(send)
        with trio.move_on_after(WAIT_S if scope["type"] == "http" else math.inf) as waiting:
            await self._there.wait()
        if waiting.cancelled_caught:
            told = {"error": "starting", "reason": (await self._starting())[0], "applied": "no"}
            await _answer(send, 503, told, body=scope["method"] != "HEAD")
            return
        if scope["type"] == "http" and scope["path"] == "/metrics" and scope["method"] == "GET":
            assert self._metrics is not None
            machine = self._machine_at(scope)
            data, kind = await (machine.metrics if machine else self._metrics)(_header(scope, b"accept"))
            await _send(send, 200, data, kind.encode())
            return
        assert self._app is not None
        await self._app(scope, receive, send)

    def _refusal(self, scope: Any) -> Failure | None:
        """The app's routes check their own tokens."""
        tokens = self._tokens
        if tokens.roles and scope["scheme"] in ("http", "ws"):
            sent = _header(scope, b"authorization") + _header(scope, b"x-data-token")
            if tokens.are_in(sent) and not (scope["client"] and is_loopback(scope["client"][0])):
                return Failure(403, "Forbidden", NEEDS_TLS)
        if scope["path"] != "/metrics":
            return None
        failure = tokens.refusal(_header(scope, b"authorization") or None, "metrics", *self._configured)
        if failure is None or tokens.are_required:
            return failure
        tokens.note_stranger()
        return None


def _header(scope: Any, wanted: bytes) -> str:
    return b",".join(value for name, value in scope["headers"] if name == wanted).decode("latin-1")


async def _refuse(scope: Any, receive: Any, send: Any, failure: Failure) -> None:
    is_admin = scope["path"].startswith(("/admin", "/page/"))  # the store spells its errors in small letters
    told = failure.body() | {"error": failure.error if is_admin else failure.error.lower(), "applied": "no"}
    if scope["type"] == "websocket":
        await refuse_handshake(send, failure.status, json.dumps(told).encode())
        return
    await (body := Body(receive)).drain()
    if not body.disconnected:
        await _answer(send, failure.status, told, body=scope["method"] != "HEAD")


def _is_probe(scope: Any) -> bool:
    return scope["type"] == "http" and scope["path"] in PROBES and scope["method"] in ("GET", "HEAD")


def _is_event_source(scope: Any) -> bool:
    return (
        scope.get("path") == "/changes"
        and scope.get("method") == "GET"
        and (b"accept", b"text/event-stream") in scope["headers"]
    )


def _reconnecting(send: Any) -> Any:
    """Turn a 503 into a stream of one event. `EventSource` never reconnects after a status other than 200."""
    failure: bytes | None = None

    async def translated(message: Any) -> None:
        nonlocal failure
        if message.get("status") == 503:
            failure = b""
        elif failure is None:
            await send(message)
        else:
            failure += message.get("body", b"")
            if not message.get("more_body"):
                await _send(send, 200, b"event: failed\ndata: %b\n\n" % failure.strip(), b"text/event-stream")

    return translated


async def _answer(send: Any, status: int, told: dict[str, object], *, body: bool) -> None:
    await _send(send, status, json.dumps(told).encode(), b"application/json", body=body)


async def _send(send: Any, status: int, data: bytes, kind: bytes, *, body: bool = True) -> None:
    headers = [
        (b"content-type", kind),
        (b"content-length", b"%d" % len(data)),
        (b"cache-control", b"no-store"),
    ]
    if status == 401:
        headers.append((b"www-authenticate", b'Bearer realm="multiraft"'))
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": data if body else b"", "more_body": False})
