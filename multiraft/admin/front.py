"""Answers probes on a host's `http` address, from before the host is open until it is closed.

Orchestrators and Prometheus ask three things, without credentials. The answers hold nothing secret:

    GET /health    200 as long as the process serves, while it starts as well
    GET /ready     200, or 503 and why the host should get no requests now. With a full disk it is ready, as
                   what makes room comes through it; `notes` say so
    GET /metrics   what the host counts (metrics.py)

All else waits for the app, for a moment; then it is told why the host still starts.
"""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from multiraft.admin.web import HttpApp

Reasons = Callable[[], Awaitable[tuple[str, ...]]]
"""Why the host is not ready; nothing: it is."""

Notes = Callable[[], tuple[str, ...]]
"""What is wrong with a host that is ready all the same."""

Metrics = Callable[[str], Awaitable[tuple[bytes, str]]]
"""The page of metrics and its content type, for a header `Accept`."""

PROBES: Final = ("/health", "/ready")

WAIT_S: Final = 5.0
"""For a host that starts: a moment passes unnoticed, and who waits for longer learns why."""


class Front:
    """An ASGI app that answers probes, and has another one answer the rest."""

    def __init__(self) -> None:
        self._app: HttpApp | None = None
        self._reasons: Reasons = self._starting
        self._waits = ""
        self._notes: Notes = tuple
        self._metrics: Metrics | None = None
        self._there = trio.Event()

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
        elif scope["type"] == "http":
            reason = "this port serves only GET /health and GET /ready"
            await _answer(
                send, 404, {"error": "no_such_path", "reason": reason}, body=scope["method"] != "HEAD"
            )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if _is_probe(scope):
            reasons = await self._reasons() if scope["path"] == "/ready" else ()
            told: dict[str, object] = {"healthy": True}
            if scope["path"] == "/ready":
                told = {"ready": not reasons, "reasons": reasons}
                if notes := self._notes():
                    told["notes"] = notes
            await _answer(send, 503 if reasons else 200, told, body=scope["method"] == "GET")
            return
        with trio.move_on_after(WAIT_S if scope["type"] == "http" else math.inf) as waiting:
            await self._there.wait()
        if waiting.cancelled_caught:
            told = {"error": "starting", "reason": (await self._starting())[0], "applied": "no"}
            await _answer(send, 503, told, body=scope["method"] != "HEAD")
            return
        if scope["type"] == "http" and scope["path"] == "/metrics" and scope["method"] == "GET":
            assert self._metrics is not None
            accept = b",".join(value for name, value in scope["headers"] if name == b"accept")
            data, kind = await self._metrics(accept.decode("latin-1"))
            await _send(send, 200, data, kind.encode())
            return
        assert self._app is not None
        await self._app(scope, receive, send)


def _is_probe(scope: Any) -> bool:
    return scope["type"] == "http" and scope["path"] in PROBES and scope["method"] in ("GET", "HEAD")


async def _answer(send: Any, status: int, told: dict[str, object], *, body: bool) -> None:
    await _send(send, status, json.dumps(told).encode(), b"application/json", body=body)


async def _send(send: Any, status: int, data: bytes, kind: bytes, *, body: bool = True) -> None:
    headers = [
        (b"content-type", kind),
        (b"content-length", b"%d" % len(data)),
        (b"cache-control", b"no-store"),
    ]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": data if body else b"", "more_body": False})
