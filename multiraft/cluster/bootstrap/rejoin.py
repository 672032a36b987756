"""A host whose replica of the directory group was lost in a repair of its log gets a new one.

The reconciler rebuilds all other replicas, but needs the routing table for that. The host keeps its id and
number, and goes through the steps of a join. A lone host has nobody to ask, and waits for `force-new`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import trio

from multiraft.cluster.cluster import Cluster
from multiraft.cluster.machine.standing import is_blank, is_damaged
from multiraft.cluster.model.site import Site
from multiraft.engine.host.host import Host
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.types import DIRECTORY

AGAIN_S: Final = 1.0

log = get_logger("multiraft.cluster")


def must_rejoin(host: Host, join: Sequence[str]) -> bool:
    """Also where a crash has interrupted that. Such a host must not take itself for a new one."""
    group = host.groups.get(DIRECTORY)
    if group is not None and (is_damaged(group) or not is_blank(group)):
        return is_damaged(group)
    return host.upper.engine.was_repaired() and (group is not None or bool(_others(host, join)))


def _others(host: Host, join: Sequence[str]) -> list[str]:
    return [each for each in dict.fromkeys([*join, *host.upper.engine.other_hosts()]) if each != host.address]


async def rejoin(cluster: Cluster, site: Site, join: Sequence[str]) -> None:
    """Ask all known hosts in turn, until the directory group runs here."""
    host, said = cluster.host, dict[str, str]()
    while (group := host.groups.get(DIRECTORY)) is None or is_damaged(group) or is_blank(group):
        for address in _others(host, join):
            try:
                reason = await cluster.enter_again(address, site)
            except HostClosed:
                return
            except MultiraftError as error:
                reason = str(error)
            if reason is None:
                return
            if reason != said.get(address):
                said[address] = reason
                log.warning("the directory group is not rebuilt here yet", by=address, reason=reason)
        await trio.sleep(AGAIN_S)
