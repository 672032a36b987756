"""Which groups a host is busy with. Looked at for somebody who asks; nothing is counted meanwhile."""

from __future__ import annotations

from heapq import nlargest
from operator import attrgetter
from typing import Final

import trio

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.raft.core import RaftRole
from multiraft.status import GroupLoad
from multiraft.types import Index

PIECE_GROUPS: Final = 5000
"""Groups that are looked at before other tasks have their turn."""


async def busiest(host: HostState, seconds: float, limit: int) -> tuple[GroupLoad, ...]:
    """Watch all groups for `seconds`: those with most writes, most bytes or the largest lag."""
    began = trio.current_time()
    before: dict[Group, Index] = {}
    for place, group in enumerate(list(host.groups.values()), 1):
        before[group] = group.raft.committed
        if place % PIECE_GROUPS == 0:
            await trio.lowlevel.checkpoint()
    await trio.sleep(seconds)
    took_s = trio.current_time() - began
    loads = []
    for place, (group, index) in enumerate(before.items(), 1):
        if group.raft.committed > index or group.awake:
            loads.append(_load(group, index, took_s))
        if place % PIECE_GROUPS == 0:
            await trio.lowlevel.checkpoint()
    chosen: dict[int, GroupLoad] = {}
    for name in ("writes_per_s", "bytes_per_s", "lag"):
        chosen.update({load.group: load for load in nlargest(limit, loads, key=attrgetter(name))})
    return tuple(sorted(chosen.values(), key=attrgetter("writes_per_s"), reverse=True))


def _load(group: Group, before: Index, took_s: float) -> GroupLoad:
    raft = group.raft
    lag = 0
    if raft.role is RaftRole.LEADER:
        lag = max((raft.last_index - progress.match for _, progress in raft.tracker.others), default=0)
    leader = group.leader
    return GroupLoad(
        group=group.id,
        leader=None if leader is None else leader.address,
        writes_per_s=(raft.committed - before) / took_s,
        bytes_per_s=group.log.bytes_after(before) / took_s,
        lag=lag,
    )
