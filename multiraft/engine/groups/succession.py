"""Which members should lead next, given what their hosts say of their speed (liveness/slowness.py)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from multiraft.types import Index, MemberId

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group

SIMILAR_TIMES: Final = 2
"""Delays within this factor count as equal, so that leaders still spread if all hosts are behind."""


def quickest(group: Group, members: Iterable[MemberId]) -> list[MemberId]:
    """`members`, without those that would delay writes much longer than another reachable one.

    Never empty unless `members` is: a slow leader is better than none.
    """
    host = group.host
    if not host.delay_s and not host.peer_delays_s:
        return [*members]
    known = {id_: host.peer_delays_s.get(peer.address, 0.0) for id_, peer in group.routes.items()}
    known[group.member_id] = host.delay_s
    delays = {id_: known.get(id_, 0.0) for id_ in members}
    least = min((delay for id_, delay in delays.items() if group.hears(id_)), default=None)
    return [id_ for id_, delay in delays.items() if least is None or delay <= SIMILAR_TIMES * least]


def best_successor(group: Group, matches: Mapping[MemberId, Index]) -> MemberId:
    """Of some of `Group.successors`, the quick one with the longest log."""
    return max(quickest(group, matches), key=matches.__getitem__)
