"""Chooses the hosts of one range outside the planner: for a new range, or a replica that is rebuilt. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set

from multiraft.cluster.model.table import Table
from multiraft.cluster.planning.copysets import Copyset, by_copyset, copysets
from multiraft.cluster.planning.layout import UP, HostView, crowding
from multiraft.cluster.planning.notices import Room
from multiraft.cluster.planning.presence import Burden


def choose_hosts(
    table: Table,
    copies: int,
    silent: Set[int],
    pending: Mapping[tuple[int, ...], int],
    rooms: Mapping[int, Room] | None = None,
    beside: Sequence[int] = (),
) -> list[int]:
    """The emptiest copyset. Other hosts stand in for those of it that are unreachable or short of space.

    The first replica goes to one of the `leader_zones`.

    Args:
        pending: Ranges that are not in the table yet, by their hosts.
        beside: Hosts that are chosen already.
    """
    short = {number: room for number, room in (rooms or {}).items() if room is not Room.ENOUGH}
    burdens = dict.fromkeys(short, Burden.STRAINED)
    hosts = {
        n: HostView(
            row.zone, row.machine, row.capacity, UP, n not in silent, burden=burdens.get(n, Burden.NONE)
        )
        for n, row in table.hosts.items()
        if row.state is UP or n in beside
    }
    zones = table.settings.leader_zones if table.settings else ()
    preferred = {number for number, host in hosts.items() if host.zone in zones}
    used, carried = by_copyset(Counter(table.placed()) + Counter(pending)), Counter[int]()
    for each, count in used.items():
        carried.update(dict.fromkeys(each, count))
    shares, total = copysets(hosts, used, copies, preferred), used.total() + 1

    def fullness(number: int) -> float:
        return (carried[number] + 0.5) / hosts[number].capacity

    def rank(each: Copyset) -> tuple[int, int, bool, bool, float]:
        lacking = len({*beside} - {*each})
        unfit = sum(number in silent or number in short for number in each)
        is_full = used[each] >= total * shares[each]
        return lacking, unfit, preferred.isdisjoint(each), is_full, sum(map(fullness, each))

    copyset, chosen = min(shares, key=rank, default=()), [*beside]
    turn = copyset[used[copyset] % len(copyset) :] + copyset if copyset else ()  # the first named get votes

    def cost(number: int) -> tuple[bool, bool, bool, int, Room, int, float]:
        room = short.get(number, Room.ENOUGH)
        return (
            number in silent,
            room is Room.NONE,
            not chosen and number not in preferred,
            crowding(hosts, [*chosen, number]),
            room,
            turn.index(number) if number in turn else len(turn),
            fullness(number),
        )

    while len(chosen) < min(copies, len(hosts)):
        chosen.append(min((number for number in hosts if number not in chosen), key=cost))
    return chosen
