"""The page's files: served to anybody, as nothing of a host is in them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib.resources import files
from typing import Final

from quart import Response

from multiraft.admin.web import HttpApp

FILES: Final = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/page/cluster.js": ("cluster.js", "text/javascript; charset=utf-8"),
    "/page/hot.js": ("hot.js", "text/javascript; charset=utf-8"),
    "/page/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page/uplot.js": ("uplot.js", "text/javascript; charset=utf-8"),
    "/page/icon.svg": ("icon.svg", "image/svg+xml"),
    "/page/uplot.css": ("uplot.css", "text/css; charset=utf-8"),
}
POLICY: Final = "default-src 'self'; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"
"""Nothing comes from elsewhere, and no other page may show this one: it has buttons."""


def install(app: HttpApp) -> None:
    for path, (name, kind) in FILES.items():
        app.add_url_rule(path, f"page {name}", _serving(name, kind), methods=["GET"])


def _serving(name: str, kind: str) -> Callable[[], Awaitable[Response]]:
    data = files("multiraft.admin").joinpath("page", name).read_bytes()

    async def serve() -> Response:
        headers = {
            "Cache-Control": "no-cache",
            "Content-Security-Policy": POLICY,
            "X-Content-Type-Options": "nosniff",
        }
        return Response(data, content_type=kind, headers=headers)

    return serve
