"""Keeps a cluster's calls from a host that has only taken the address of one of its hosts.

That may be a host of another cluster with the same `cluster_id`, whose groups have the same ids.
"""

from __future__ import annotations

from typing import Final

from multiraft.cluster.machine.standing import present
from multiraft.cluster.routing.routes import Routes
from multiraft.engine.host.upper import Callee

INTERNAL: Final = ("cluster-", "cluster.", "ranges-", "redis-", "check-")
"""How the names of the cluster's own calls begin."""
INTRODUCTIONS: Final = frozenset(
    f"cluster-{name}" for name in ("home", "join", "known", "moved", "runs", "version", "was-in", "which")
)
"""Calls that find out who a host is, or tell it."""


def is_barred(routes: Routes, link: Callee, name: str) -> bool:
    return _is_stranger(routes, link) and name.startswith(INTERNAL) and name not in INTRODUCTIONS


def _is_stranger(routes: Routes, link: Callee) -> bool:
    """Whether a certain host is expected on this link, and one answers that the cluster does not have."""
    found, table = link.host_id, routes.table
    if not found:
        return False
    row = table.host_at(link.address)
    if row is not None and row.id:
        return row.id != found and table.host(found) is None
    # Without a directory group, only the bindings of members tell.
    groups = routes.host.groups.values()
    if not link.misfit or any(found in group.hosts.values() for group in groups):
        return False
    return any(
        each.address == link.address and each.id in group.hosts for group in groups for each in present(group)
    )
