"""How a cluster is, in words: what groups wait for, and what is wrong with its hosts. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from itertools import starmap
from typing import Final
from urllib.parse import quote_from_bytes

import attrs

from multiraft.cluster.model.moves import voters_for
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow, HostRow, HostState, Table
from multiraft.cluster.planning.layout import GroupView, HostView, crowding, least_crowding
from multiraft.cluster.planning.notices import Notice, missing_functions
from multiraft.cluster.planning.presence import STOPPED
from multiraft.cluster.planning.views import group_view
from multiraft.counts import count
from multiraft.types import GroupId, KeyRange, Member, Role

CUT_OFF: Final = (
    "more than a third of the machines are unreachable, which suggests a network partition, so nothing is "
    "repaired. Use `multiraft cluster remove` for hosts that are permanently lost"
)
UNLED: Final = (
    "the directory group has no reachable leader, so this status may be stale, no host can join and nothing "
    "moves"
)
OUTDATED: Final = "ask another host: this status may be stale, because "
TURN_COMES: Final = "; scheduled"
LOOK_ALIKE: Final = str.maketrans("lo", "10")
STOPPED_NAMED: Final = 16
"""Stopped replicas that get a warning of their own. Each group also says so itself."""
UNEVEN_TIMES: Final = 1.5
"""How many times as much room one zone has as another before that is worth a warning."""


@attrs.frozen
class GroupPlace:
    """Where a group is, and where it is to be."""

    id: GroupId
    key_range: KeyRange
    members: tuple[Member, ...]
    hosts: tuple[int, ...]
    """Numbers of the hosts that have it, as far as they are known."""
    target: tuple[int, ...]
    """Empty: nobody said."""
    waits: str | None
    """What is not as it should be, and what that waits for. None: all is well."""


@attrs.frozen
class ClusterStatus:
    """The cluster, as this host's table has it."""

    host: int | None
    """This one's number."""
    hosts: tuple[HostRow, ...]
    groups: tuple[GroupPlace, ...]
    settings: Settings
    warnings: tuple[str, ...]
    """What somebody should look after."""


class Judged:
    """Rows as they were judged last. Most never change, and pages ask every second. For any thread."""

    def __init__(self) -> None:
        self._last: tuple[object, dict[GroupId, tuple[GroupRow, GroupPlace]]] = None, {}

    def of(self, table: Table, judge: Callable[[GroupRow], GroupPlace]) -> list[GroupPlace]:
        """All groups by their keys. `judge` goes by the row, the hosts and the settings alone."""
        grounds, (before, known) = (dict(table.hosts), table.settings_or_default()), self._last
        if grounds != before:
            known = {}
        found = {
            row.id: kept if (kept := known.get(row.id)) and kept[0] is row else (row, judge(row))
            for row in table.in_order()
        }
        self._last = grounds, found
        return [place for _, place in found.values()]


def status_of(
    table: Table,
    own: int | None,
    waits: Mapping[GroupId, str],
    parted: Iterable[tuple[int, int]] = (),
    judged: Judged | None = None,
    *,
    silent: Set[int] = frozenset(),
    cut_off: bool = False,
    unled: bool = False,
    not_ready: Mapping[int, str] | None = None,
    hot: Mapping[GroupId, bytes] | None = None,
    outdated: str | None = None,
    notices: Mapping[str, Notice] | None = None,
) -> ClusterStatus:
    """`waits`: what moves wait for, and `parted`: hosts that cannot talk with each other, as far as it is
    known. `judged`: what earlier calls have left. `silent`, `cut_off`: as `Presence` has them.
    `unled`: no leader of the directory is known. `not_ready`: why hosts get no further copies.
    `hot`: as `Report` has it. `outdated`: why this host follows the table no more. `notices`: by address."""
    places, settings = table.places(), table.settings_or_default()
    hosts = {
        number: HostView(host.zone, host.machine, host.capacity, host.state)
        for number, host in table.hosts.items()
    }
    least = least_crowding(hosts, settings.copies)

    def place(row: GroupRow) -> GroupPlace:
        view = group_view(row, places)
        here = {places.get(each.address, 0) for each in row.members} - {0}
        fault = lacks(view, hosts, settings, least)
        voters = sum(each.role is Role.VOTER for each in row.members)
        if fault is None and view.adrift > len(view.hosts):
            fault = "a member is on no known host"
        if fault is None and (view.adrift or row.target) and voters != voters_for(len(view.hosts)):
            # Where the old ones are lost now, the group stops.
            lacking = voters < voters_for(len(view.hosts))
            fault = "new replicas have no vote yet" if lacking else "it has too many voters"
        if fault is None and not view.settled:
            fault = "moving"
        return GroupPlace(row.id, row.key_range, row.members, tuple(sorted(here)), row.target, fault)

    def with_reason(group: GroupPlace) -> GroupPlace:
        return attrs.evolve(group, waits=": ".join(filter(None, (group.waits, waits[group.id]))))

    groups = (judged or Judged()).of(table, place)
    if not_ready:
        up = {number for number, host in hosts.items() if host.state is HostState.UP}
        groups = [_without_room(each, up, not_ready, settings) if each.waits else each for each in groups]
    if silent:
        groups = [
            each if silent.isdisjoint(each.hosts) else _stopped(each, places, silent) for each in groups
        ]
    failed = _failed_replicas(notices or {}, places)
    groups = [_with_failure(each, notices or {}, places) if each.id in failed else each for each in groups]
    first = [UNLED] * unled if outdated is None else [f"{OUTDATED}{outdated}"]
    stopped = [
        f"host {number} counts as dead, as {why}"
        for number, why in sorted((not_ready or {}).items())
        if why.startswith(STOPPED)
    ]
    found = [
        *stopped,
        *_of_notices(failed, notices or {}, places),
        *warnings(table.hosts, settings),
        *map(_broken, parted),
    ]
    return ClusterStatus(
        own,
        tuple(table.hosts[number] for number in sorted(table.hosts)),
        tuple([with_reason(each) if each.id in waits else each for each in groups]),
        settings,
        (*first, *[CUT_OFF] * cut_off, *found, *starmap(_hot, sorted((hot or {}).items()))),
    )


def _named(address: str, places: Mapping[str, int]) -> str:
    return f"host {places[address]} ({address})" if address in places else f"the host at {address}"


def _failed_replicas(notices: Mapping[str, Notice], places: Mapping[str, int]) -> dict[GroupId, str]:
    """Where each group is stopped, and why."""
    found = defaultdict(list)
    for address, notice in sorted(notices.items()):
        for group, reason in notice.stopped.items():
            found[group].append(_stopped_on(address, places, reason))
    return {group: "; ".join(each) for group, each in found.items()}


def _with_failure(group: GroupPlace, notices: Mapping[str, Notice], places: Mapping[str, int]) -> GroupPlace:
    """A stopped replica that the group has already replaced is nothing to wait for."""
    failures = [
        _stopped_on(address, places, notice.stopped[group.id])
        for address, notice in sorted(notices.items())
        if group.id in notice.stopped and places.get(address) in (*group.hosts, *group.target, None)
    ]
    return attrs.evolve(group, waits="; ".join(filter(None, (*failures, group.waits))) or None)


def _stopped_on(address: str, places: Mapping[str, int], reason: str) -> str:
    return f"stopped on {_named(address, places)}: {reason}"


def _of_notices(
    failed: Mapping[GroupId, str], notices: Mapping[str, Notice], places: Mapping[str, int]
) -> list[str]:
    found = [f"group {group} is {failed[group]}" for group in sorted(failed)[:STOPPED_NAMED]]
    if len(failed) > STOPPED_NAMED:
        found.append(f"replicas of {count(len(failed) - STOPPED_NAMED, 'more group')} are stopped")
    return found + [
        f"{_named(address, places)} lacks {count(len(names), 'function')} ({', '.join(names)}): restart it "
        "with the functions of the other hosts"
        for address, names in sorted(missing_functions(notices).items())
    ]


def incomplete_ranges(table: Table) -> int:
    """Count the ranges with fewer replicas or voters than the settings ask for and the hosts allow."""
    up = sum(host.state is HostState.UP for host in table.hosts.values())
    wanted = min((table.settings or Settings()).copies, up)
    voters = voters_for(wanted)
    return sum(
        len(row.members) < wanted or [each.role for each in row.members].count(Role.VOTER) < voters
        for row in table.groups.values()
    )


def _without_room(
    group: GroupPlace, up: Set[int], not_ready: Mapping[int, str], settings: Settings
) -> GroupPlace:
    """The group; if its turn does not come as no host may get its copy, with the reason."""
    what, waits, _ = (group.waits or "").partition(TURN_COMES)
    others = sorted(up - {*group.hosts})
    if not waits or not others or len(group.hosts) > settings.copies or not not_ready.keys() >= {*others}:
        return group
    return attrs.evolve(
        group, waits=f"{what}, and host {others[0]} cannot take replicas: {not_ready[others[0]]}"
    )


def _stopped(group: GroupPlace, places: Mapping[str, int], silent: Set[int]) -> GroupPlace:
    """The group; if no majority of its voters is heard, with that as what it waits for."""
    voters = [places.get(each.address, 0) for each in group.members if each.role is Role.VOTER]
    lost = sorted(silent & {*voters})
    if not lost or 2 * len(lost) < len(voters):
        return group
    waits = f"it has no majority without {_hosts(lost)}: restart, or see `multiraft recover --help`"
    return attrs.evolve(group, waits=waits)


def lacks(view: GroupView, hosts: Mapping[int, HostView], settings: Settings, least: int) -> str | None:
    """What is wrong with where a group is, and why it still is. None: nothing."""
    states = {number: hosts[number].state for number in view.hosts if number in hosts}
    gone = [number for number, state in states.items() if state is HostState.GONE]
    draining = [number for number, state in states.items() if state is HostState.DRAINING]
    missing = settings.copies - len(view.hosts)
    if view.coming:
        return f"a replica is moving to {_hosts(view.coming)}"
    if gone:
        what = f"the replica on {_hosts(gone)} is lost"
    elif draining:
        what = f"the replica on {_hosts(draining)} must move"
    elif missing > 0:
        what = f"{missing} of {settings.copies} replicas {'is' if missing == 1 else 'are'} missing"
    elif missing < 0:
        what = f"it has {count(-missing, 'replica')} more than wanted"
    elif crowding(hosts, [*states]) > least:
        what = "replicas could be spread over more failure domains"
    else:
        return None
    if settings.paused:
        return f"{what}; the cluster is paused"
    room = any(host.state is HostState.UP and number not in view.hosts for number, host in hosts.items())
    if missing >= 0 and not room:
        return f"{what}, and there is no other host for it"
    return what + TURN_COMES


def _hosts(numbers: Sequence[int]) -> str:
    return f"host{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers))}"


def _broken(pair: tuple[int, int]) -> str:
    return f"{_hosts(pair)} cannot reach each other, though others reach both: check the network"


def _hot(group: GroupId, key: bytes) -> str:
    name = key.decode(errors="surrogateescape")
    if not name.isprintable() or "%" in name:  # like the bounds of ranges, which are shown beside it
        name = quote_from_bytes(key, safe="")
    return f"group {group} is busy, and most requests are for the key {name!r}: splitting would not help"


def warnings(hosts: Mapping[int, HostRow], settings: Settings) -> list[str]:
    """What somebody has to do something about, or should know."""
    up = [host for host in hosts.values() if host.state is HostState.UP]
    found = []
    if settings.paused:
        found.append(
            "the cluster is paused: nothing is moved or repaired until `multiraft cluster pause --off`"
        )
    if settings.copies == 2:
        found.append(
            "with two replicas only one votes, so a group stops when that host fails; three replicas "
            "survive any one failure"
        )
    machines, zones = {host.machine for host in up}, Counter(host.zone for host in up)
    if len(up) < settings.copies:
        found.append(
            f"groups need {count(settings.copies, 'replica')}, and {count(len(up), 'host')} "
            f"{'is' if len(up) == 1 else 'are'} up: add hosts, or lower `copies`"
        )
    elif len(machines) < settings.copies:
        found.append(
            f"groups have {count(settings.copies, 'replica')}, but the hosts are on "
            f"{count(len(machines), 'machine')}: one machine failure loses several replicas"
        )
    found += [
        f"leader_zones names {zone!r}, but no host in that zone is up"
        for zone in settings.leader_zones
        if zone not in zones
    ]
    if "" in zones and len(zones) > 1:
        nowhere = [host.number for host in up if not host.zone]
        found.append(f"{_hosts(sorted(nowhere))} named no zone, and others did")
    numbers = defaultdict(list)
    for host in up:
        numbers[host.zone].append(host.number)
    if "" not in zones:
        found += _of_zones(numbers, up, settings.copies)
    # Of two with as many hosts, the one that came later is the suspect.
    rare = sorted(filter(None, zones), key=lambda zone: (zones[zone], -min(numbers[zone])))
    found += [
        (
            f"zone {one!r} of {_hosts(sorted(numbers[one]))} looks like {other!r} misspelled; they count as "
            "separate zones"
        )
        for place, one in enumerate(rare)
        for other in rare[place + 1 :]
        if alike(one, other)
    ]
    return found


def _of_zones(numbers: Mapping[str, Sequence[int]], up: Sequence[HostRow], copies: int) -> list[str]:
    """What follows from zones being few, or of different size. `numbers`: the hosts of each."""
    if not 1 < len(numbers) <= copies:
        return []  # with more zones than copies a small one simply gets fewer
    if len(numbers) == 2 < copies:
        return [
            "there are 2 zones, so each group has most of its votes in one: it stops when that zone is lost"
        ]
    room = {zone: sum(host.capacity for host in up if host.number in each) for zone, each in numbers.items()}
    largest = max(sorted(room), key=room.__getitem__)
    return [
        (
            f"zone {zone!r} has as many replicas as {largest!r} but less capacity: "
            f"{_hosts(sorted(numbers[zone]))} must hold {room[largest] / room[zone]:.1f} times as much"
        )
        for zone in sorted(room)
        if len(room) == copies and room[largest] >= UNEVEN_TIMES * room[zone]
    ]


def alike(one: str, other: str) -> bool:
    """Whether one name of a zone may be the other one with a slip. `eu-1a` and `eu-1b` are not."""
    first, second = (
        "".join(letter for letter in name.casefold() if letter.isalnum()) for name in (one, other)
    )
    if first.translate(LOOK_ALIKE) == second.translate(LOOK_ALIKE) or _one_wrong_letter(one, other):
        return True
    if min(len(first), len(second)) < 4 or _digits(first) != _digits(second):
        return False
    if len(first) == len(second):  # two neighbours are exchanged
        differ = [place for place, pair in enumerate(zip(first, second, strict=True)) if pair[0] != pair[1]]
        return len(differ) == 2 and differ[1] - differ[0] == 1 and sorted(first) == sorted(second)
    short, long = sorted((first, second), key=len)
    # A letter is missing, and not the last: that often tells zones apart.
    return any(long[:place] + long[place + 1 :] == short for place in range(len(long) - 1))


def _one_wrong_letter(one: str, other: str) -> bool:
    """Whether they differ in one letter, within a word. At its ends a letter often tells zones apart."""
    if len(one) != len(other):
        return False
    differ = [place for place, pair in enumerate(zip(one, other, strict=True)) if pair[0] != pair[1]]
    if len(differ) != 1 or not 0 < differ[0] < len(one) - 1:
        return False
    return all(
        name[differ[0] - 1 : differ[0] + 2].isalpha() and name[differ[0]].islower() for name in (one, other)
    )


def _digits(name: str) -> str:
    return "".join(filter(str.isdigit, name))
