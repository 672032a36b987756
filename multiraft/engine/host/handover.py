"""A host that closes, or whose disk is full, hands over the groups that it leads.

Otherwise each of them would have no leader for an election timeout whenever a host is restarted, and would
take no writes for as long as one disk of three is full.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from typing import Final

import trio

from multiraft.backoff import pause_after
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.succession import quickest
from multiraft.engine.host.farewell import Farewell
from multiraft.engine.liveness.leader_balance import LAG_ENTRIES_MAX, next_leader
from multiraft.engine.raft.core import RaftRole
from multiraft.types import GroupId, MemberId

AT_ONCE: Final = 64
"""Groups that are handed over at a time: some ten milliseconds of work for all hosts together."""
LOOK_S: Final = 0.005
PATIENCE_S: Final = 5.0
"""What is not handed over by then elects a leader itself."""
TURN_S: Final = 30.0
"""Between two tries with a group, at most, of a host whose disk is full. Where no host has room, leaders go
round as often."""
AGAIN_S: Final = 1.0
"""Between two looks of such a host for groups that are led here, and between the first two tries with one.
Each further try waits twice as long."""


async def leave(host: HostState, farewell: Farewell, patience_s: float) -> None:
    """Return when no other host has a call under way to this one, and all groups led here are led elsewhere,
    as far as there is somebody who can take them.

    Others hear first that this host closes. So of several that close together none hands over to another.

    Args:
        patience_s: For that, and for all else that this host finishes before it closes.
    """
    await farewell.say(patience_s)
    with trio.move_on_at(min(farewell.until, trio.current_time() + PATIENCE_S)):
        await transfer_all(host, farewell)


async def transfer_all(host: HostState, farewell: Farewell) -> None:
    await _hand_over(host, partial(_heir, closes=farewell.closes))


def has_lagging_target(group: Group) -> bool:
    """Whether the voter that should lead next is running, but not yet able to."""
    first = next_leader(group, group.member_id)
    return first is not None and group.hears(first) and _heir(group, lambda _: False) != first


async def give_way(
    host: HostState, lasts: Callable[[], object], unfit: Callable[[], Container[str]] = frozenset
) -> None:
    """Have others lead the groups led here, for as long as a trouble lasts, such as a full disk.

    Others may be full, too, and nobody knows which: each turn another voter gets a group, and whoever has
    room keeps it. `unfit` gives the addresses of those that are known to have the trouble too.
    """
    tried: dict[GroupId, tuple[int, float]] = {}  # how often, and until when that counts

    def heir_of(group: Group) -> MemberId | None:
        turn, until = tried.get(group.id, (0, 0.0))
        heir = _next_voter(group, turn, avoided) if trio.current_time() >= until else None
        if heir is not None:
            tried[group.id] = turn + 1, trio.current_time() + pause_after(turn + 1, AGAIN_S, TURN_S)
        return heir

    while lasts() and host.failure is None:
        avoided = unfit()
        with trio.move_on_after(TURN_S):
            await _hand_over(host, heir_of, for_good=False)
        await trio.sleep(AGAIN_S)


async def _hand_over(
    host: HostState, heir_of: Callable[[Group], MemberId | None], *, for_good: bool = True
) -> None:
    left = [group for group in host.groups.values() if _leads(group)]
    under_way: dict[Group, MemberId] = {}
    while (left or under_way) and host.failure is None:
        while left and len(under_way) < AT_ONCE:
            group = left.pop()
            heir = heir_of(group) if _leads(group) else None
            if heir is not None:
                if for_good:
                    host.declined(group)
                group.raft.transfer_leadership(heir)
                host.mark_dirty(group)
                under_way[group] = heir
        if under_way:
            await trio.sleep(LOOK_S)
        for group, heir in [*under_way.items()]:
            # The core gives up after an election timeout, or when the members change.
            if not _leads(group) or group.raft.lead_transferee != heir or heir not in group.successors():
                del under_way[group]


def _leads(group: Group) -> bool:
    return group.raft.role is RaftRole.LEADER and group.failed is None


def _heir(group: Group, closes: Callable[[str], bool]) -> MemberId | None:
    """Who is to lead the group instead: one that has nearly all of its log, or else the one that is furthest
    ahead. Where several do, those of many groups are spread over them."""
    members, heirs = group.membership.members, group.successors()
    ready = {id_: match for id_, match in heirs.items() if not closes(members[id_].address)}
    ready = {id_: ready[id_] for id_ in quickest(group, ready)}
    first = next_leader(group, group.member_id)
    if first in ready and group.raft.last_index - ready[first] <= LAG_ENTRIES_MAX:
        return first
    return max(ready, key=ready.__getitem__, default=None)


def _next_voter(group: Group, turn: int, avoided: Container[str]) -> MemberId | None:
    """One of those that have nearly all of its log."""
    last = group.raft.last_index
    ready = sorted(id_ for id_, match in group.successors().items() if last - match <= LAG_ENTRIES_MAX)
    ready = [id_ for id_ in ready if group.membership.members[id_].address not in avoided]
    if not turn:  # later turns try slow hosts too: the quick ones may have the same trouble
        ready = quickest(group, ready)
    return ready[(group.id + turn) % len(ready)] if ready else None
