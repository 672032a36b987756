"""What the planner sees: made of the table's rows, and of what hosts report. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from math import inf

from multiraft.cluster.model.moves import voters_for
from multiraft.cluster.model.table import GroupRow, HostRow, coming
from multiraft.cluster.planning.layout import ROOM_MAX, GroupView, HostView
from multiraft.cluster.planning.notices import ALL_WELL, missing_functions
from multiraft.cluster.planning.presence import BEHIND, STARTING, Presence, is_only_slow
from multiraft.types import GroupId, Role

Places = Mapping[str, int]
"""The number of the host at each address."""


def host_views(
    hosts: Mapping[int, HostRow], presence: Presence, now: float, room: int = ROOM_MAX, sends: float = inf
) -> dict[int, HostView]:
    """`room`: how many groups may be on their way to a host. `sends`: see `HostView`."""
    parted = presence.parted(now)
    written = presence.writers.by_host(hosts.keys() - presence.silent, now)
    lacking = missing_functions(presence.notices)
    return {
        number: HostView(
            host.zone,
            host.machine,
            host.capacity,
            host.state,
            ready=presence.not_ready(number, now) is None,
            slow=presence.is_slow(number),
            parted=parted.get(number, frozenset()),
            room=room,
            burden=presence.burden(number, now),
            balances_leaders=number not in presence.reports or presence.reports[number].balances_leaders,
            writes=written.get(number, frozenset()),
            lacks_functions=host.address in lacking,
            unfit=presence.notices.get(host.address, ALL_WELL).unfit,
            is_awaited=presence.not_ready(number, now) in (STARTING, BEHIND),
            sends=sends,
            is_on_probation=number in presence.on_probation,
            is_only_slow=is_only_slow(presence.not_ready(number, now)),
        )
        for number, host in hosts.items()
    }


def group_view(row: GroupRow, places: Places) -> GroupView:
    """A group without its leader and load, which no table has."""
    roles = {places.get(each.address, 0): each.role for each in row.members}
    hosts = row.target or tuple(number for number in roles if number)
    voters = sum(role is Role.VOTER for role in roles.values())
    is_adrift = not row.target and (0 in roles or voters < voters_for(len(hosts)))
    return GroupView(
        hosts,
        settled=roles.keys() == {*hosts},
        adrift=len(row.members) if is_adrift else 0,
        coming=tuple(coming(row, places)),
        learners=tuple(number for number in hosts if roles.get(number, Role.VOTER) is not Role.VOTER),
        leaving=tuple(
            number for number, role in roles.items() if number and role is Role.VOTER and number not in hosts
        ),
    )


def small_neighbours(
    rows: Iterable[GroupRow], small: Set[GroupId], refused: Set[GroupId] = frozenset()
) -> list[list[GroupId]]:
    """Those of the small ones that have small neighbours, together with these; `rows` by their keys.

    `refused`: ranges that their left neighbour will not merge with.
    """
    found: list[list[GroupId]] = [[]]
    reached: bytes | None = None
    for row in rows if small else ():
        if row.id not in small:
            continue
        if row.key_range.start != reached or not found[-1] or row.id in refused:
            found.append([])
        found[-1].append(row.id)
        reached = row.key_range.end
    return [each for each in found if len(each) > 1]


class Views:
    """Views of all groups. Those of rows that did not change are kept, as most never do."""

    def __init__(self) -> None:
        self._places: Places = {}
        self._known: dict[GroupId, tuple[GroupRow, GroupView]] = {}

    def of(
        self, rows: Iterable[GroupRow], places: Places, leaders: Mapping[GroupId, tuple[int, float]]
    ) -> dict[GroupId, GroupView]:
        before = self._known if places is self._places else {}
        self._places, self._known = places, {}
        nobody = 0, 0.0
        views = {}
        for row in rows:
            known = before.get(row.id)
            if known is None or known[0] is not row:
                known = row, group_view(row, places)
            view, (leader, load) = known[1], leaders.get(row.id, nobody)
            if leader != view.leader or load != view.load:
                view = view._replace(leader=leader, load=load)
                known = row, view
            self._known[row.id] = known
            views[row.id] = view
        return views
