"""The HTTP routes that `connect` talks to."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from quart import Response

from multiraft.admin.web import HttpApp
from multiraft.ranges.database import Database
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.remote.server.service import Service
from multiraft.remote import wire
from multiraft.served.routes import add_routes, refuse_other_clusters


def serve_clients(
    app: HttpApp,
    db: Database,
    functions: Mapping[str, AnyFunction],
    *,
    refusal: Callable[[], Response | None],
    not_ready: Callable[[], str | None],
) -> Service:
    """Add the routes for `connect` to an app, and make all its routes refuse clients of another cluster.

    Args:
        functions: Those of the database's functions that clients may call, by the names that they use.
        refusal: Checks the current request's credentials, and returns the reply if it is refused.
        not_ready: Returns why requests cannot be served yet, or None.
    """
    limit = max(wire.BODY_BYTES_MAX, app.config["MAX_CONTENT_LENGTH"])
    service = Service(db, functions, not_ready, app.memory, limit)
    add_routes(app, wire.PATH, service, refusal)
    refuse_other_clusters(app, db.node.identity, db.client_headers)
    return service
