"""Decides which proposals get a `Moment`. A host of an earlier release would stop the range at one."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from multiraft.cluster.machine.machines import DIRECTORY, Guarded, pack, pack_timed
from multiraft.cluster.machine.receipts import Token
from multiraft.engine.groups.group import Group
from multiraft.protocols import MOMENTS_PROTOCOL
from multiraft.runtime.moment import new_moment

if TYPE_CHECKING:
    from multiraft.engine.scheduler.scheduler import Scheduler


def wants_moments(group: Group) -> bool:
    return group.failed is None and isinstance(group.machine, Guarded) and group.machine.wants_moments


async def takes_moments(group: Group) -> bool:
    """Whether no host is known to be older.

    A host that has just started knows no other's version, so it first reaches a quorum. A host that has been
    down since then counts as upgraded: otherwise SQL would have no clock during an outage.
    """
    if _has_yet_to_meet(group):
        await group.read_barrier()
    directory = group.host.groups.get(DIRECTORY, group)
    return not (group.older_host(MOMENTS_PROTOCOL) or directory.older_host(MOMENTS_PROTOCOL))


def _has_yet_to_meet(group: Group) -> bool:
    unmet = [peer for peer in group.routes.values() if not peer.protocol]
    return 2 * len(unmet) > len(group.routes) or any(peer.up is None for peer in unmet)


def packed(group: Group, key: bytes, data: bytes, token: Token | None = None, *, timed: bool) -> bytes:
    """A proposal that has no room for a moment goes without, as in earlier releases."""
    if timed:
        proposal = pack_timed(key, data, new_moment(cast("Scheduler", group.host).clocks.now_ms()), token)
        if len(proposal) <= group.largest_proposal:
            return proposal
    return pack(key, data, token)
