"""Decides which proposals get a `Moment`, and its format. An older host would stop the range at one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import trio

from multiraft.cluster.machine.machines import DIRECTORY, Guarded, pack, pack_timed
from multiraft.cluster.machine.receipts import Token
from multiraft.engine.groups.group import Group
from multiraft.protocols import MOMENTS_PROTOCOL
from multiraft.runtime.moment import FORMAT_REVISED, FORMAT_TIMED, new_moment

if TYPE_CHECKING:
    from multiraft.engine.scheduler.scheduler import Scheduler

POLL_S: Final = 0.01


def wants_moments(group: Group) -> bool:
    return group.failed is None and isinstance(group.machine, Guarded) and group.machine.wants_moments


async def takes_moments(group: Group) -> bool:
    """Whether no host is known to be older.

    A host that has just started knows no other's version, so it first reaches a quorum. A host that has been
    down since then counts as upgraded: otherwise SQL would have no clock during an outage.
    """
    if _has_yet_to_meet(group):
        await group.read_barrier()
    while cast("Scheduler", group.host).upgraded.is_finding_out():  # noqa: ASYNC110 - once, and briefly
        await trio.sleep(POLL_S)
    return _knows_no_older(group)


def takes_moments_now(group: Group) -> bool | None:
    """The same. None: it would have to wait."""
    if _has_yet_to_meet(group) or cast("Scheduler", group.host).upgraded.is_finding_out():
        return None
    return _knows_no_older(group)


def _knows_no_older(group: Group) -> bool:
    directory = group.host.groups.get(DIRECTORY, group)
    return not (group.older_host(MOMENTS_PROTOCOL) or directory.older_host(MOMENTS_PROTOCOL))


def _has_yet_to_meet(group: Group) -> bool:
    unmet = [peer for peer in group.routes.values() if not peer.protocol]
    return 2 * len(unmet) > len(group.routes) or any(peer.up is None for peer in unmet)


def packed(group: Group, key: bytes, data: bytes, token: Token | None = None, *, timed: bool) -> bytes:
    """A proposal that has no room for a moment goes without, as in earlier releases."""
    if timed:
        host = cast("Scheduler", group.host)
        format_ = FORMAT_REVISED if host.upgraded.are_all() else FORMAT_TIMED
        proposal = pack_timed(key, data, new_moment(host.clocks.now_ms(), format_), token)
        if len(proposal) <= group.largest_proposal:
            return proposal
    return pack(key, data, token)
