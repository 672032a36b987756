"""Tells admission which ranges have lost their quorum.

To admission, calls that time out on such a range look like those behind a backlog on another host. It would
take them for overload, and hold back the calls to healthy ranges.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

import trio

from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.admission import Admission
from multiraft.types import GroupId, Role

LOOK_S: Final = 0.5
SILENT_S: Final = 2.0
"""An overloaded host misses its peers for moments, and then needs admission most."""
RECHECK_S: Final = 5.0
"""While the same hosts are unreachable, the whole routing table is read only this often."""


def without_quorum(rows: Iterable[GroupRow], silent: Container[str]) -> set[GroupId]:
    """The groups that have no majority of voters beside the hosts at these addresses."""
    found = set()
    for row in rows:
        voters = [each.address for each in row.members if each.role is Role.VOTER]
        if 2 * sum(address in silent for address in voters) >= len(voters):
            found.add(row.id)
    return found


async def watch_outages(router: Router, admission: Admission) -> None:
    """Keep `admission.unavailable` current."""
    host, last_silent, recheck_at = router.host, set[str](), 0.0
    since: dict[str, float] = {}
    while True:
        await trio.sleep(LOOK_S)
        addresses = {each.address for each in router.table.hosts.values()} - {host.address}
        now = trio.current_time()
        since = {address: since.get(address, now) for address in addresses if host.is_silent(address)}
        silent = {address for address, at in since.items() if now >= at + SILENT_S}
        if silent != last_silent or now >= recheck_at:
            last_silent, recheck_at = silent, now + RECHECK_S
            admission.unavailable = without_quorum(router.table.groups.values(), silent) if silent else set()
