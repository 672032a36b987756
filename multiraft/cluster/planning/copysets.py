"""Chooses the copysets: the few sets of hosts that hold all replicas of their ranges. Pure.

A host shares frames only among ranges with the same peers, so it should have few peers. Copysets are not
stored. Any host derives them from the hosts and from where the ranges are, and sets with many ranges are
kept first, so a host that joins or leaves changes few of them.

Zones, machines and hosts form a tree of failure domains. Each domain is due a number of replicas per range,
such as 1.5 for one of two zones. A copyset has that number rounded up or down in every domain, which is as
far apart as replicas can be. Each copyset in turn takes as many ranges as leaves the rest placeable.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from heapq import nsmallest
from itertools import chain
from math import ceil
from typing import Final

import attrs

from multiraft.cluster.planning.layout import ON_ONE_MACHINE, UP, HostView, crowding, least_crowding, spread
from multiraft.cluster.planning.presence import Burden

Copyset = tuple[int, ...]
"""Host numbers, in ascending order."""

PIECES_MAX: Final = 8
"""No copyset is due less than this part of its smallest host's replicas. That bounds a host's peers."""
SHORT: Final = 0.05
"""A host that lacks less than this part of its replicas is not worth another copyset."""
KNOWN_PER_HOST: Final = 8
"""Of the sets in use, only the largest are considered."""
NOTHING: Final = 1e-9


def by_copyset(placed: Mapping[tuple[int, ...], int]) -> Counter[Copyset]:
    """Counts by hosts in any order, as counts by copyset."""
    used = Counter[Copyset]()
    for hosts, count in placed.items():
        used[tuple(sorted(hosts))] += count
    return +used


def copysets(
    hosts: Mapping[int, HostView], used: Counter[Copyset], copies: int, preferred: AbstractSet[int]
) -> dict[Copyset, float]:
    """The share of all ranges that each copyset should have.

    Args:
        used: How many ranges each set of hosts has now.
        preferred: Hosts in `leader_zones`. There is room for every range that has a replica there to keep it.
    """
    capacities = _capacities(hosts, used, copies)
    if not capacities:
        return {}
    copies = min(copies, len(capacities))
    sides = _sides(hosts, capacities, copies, preferred)
    if True in sides:
        near = sum(count for each, count in used.items() if not preferred.isdisjoint(each))
        sides[True].least = near / used.total() if used else 1.0
    root = _joined([*sides.values()], 0, copies)
    root.divide(copies)
    fewer, part = divmod(sides[True].left + NOTHING, 1) if len(sides) > 1 else (0.0, 0.0)
    if not fewer or part < 2 * NOTHING:
        return _shares(hosts, root, used, copies)
    # A host leads less of the sets that it shares with more preferred hosts. So each gets sets of both kinds.
    shares = defaultdict[Copyset, float](float)
    for count, weight in ((fewer, 1 - part), (fewer + 1, part)):
        root.left = copies
        sides[True].divide(count)
        sides[False].divide(copies - count)
        for each, share in _shares(hosts, root, used, copies).items():
            shares[each] += weight * share
    return dict(shares)


def _shares(
    hosts: Mapping[int, HostView], root: _Domain, used: Counter[Copyset], copies: int
) -> dict[Copyset, float]:
    """The exact division, without the many tiny sets that it may need."""
    due = {each.host: each.left for each in root.walk() if each.host}
    given, shares = dict.fromkeys(due, 0.0), dict[Copyset, float]()
    short = {host for host in due if due[host] > NOTHING}
    for chosen, exact in _Division(hosts, root, used, copies).run():
        if not short.isdisjoint(chosen):
            shares[chosen] = max(exact, min(due[host] for host in chosen) / PIECES_MAX)
            for host in chosen:
                given[host] += shares[chosen]
            short -= {host for host in chosen if given[host] >= (1 - SHORT) * due[host]}
        if not short:
            break
    # Sets that were rounded up take no host beyond its due. The others share what that leaves over.
    shares = {each: share / max(1, *(given[h] / due[h] for h in each)) for each, share in shares.items()}
    whole = sum(shares.values())
    return _uncrowded({h: hosts[h] for h in due}, {each: share / whole for each, share in shares.items()})


def _capacities(hosts: Mapping[int, HostView], used: Counter[Copyset], copies: int) -> dict[int, float]:
    """Of the hosts that are up. A full or slow one takes no more, so it counts only for what it has.

    One that is unreachable counts fully unless it is empty: it may be back in a moment.
    """
    found = {number: host.capacity for number, host in sorted(hosts.items()) if host.state is UP}
    absent = {h for h in found if not (hosts[h].ready or hosts[h].is_awaited)}
    carried = {h: 0 for h in found if hosts[h].burden is not Burden.NONE or h in absent}
    for each, count in used.items() if carried else ():
        for number in carried.keys() & each:
            carried[number] += count
    per_capacity = max(1, used.total()) * copies / (sum(found.values()) or 1)
    for number, count in carried.items():
        if not count:
            del found[number]
        elif hosts[number].burden is not Burden.NONE:
            part = count / per_capacity / found[number]
            found[number] *= min(1, round(PIECES_MAX * part) / PIECES_MAX or part)
    return found


@attrs.define(eq=False)
class _Domain:
    """A host, a machine, a zone, or several zones."""

    parts: Sequence[_Domain]
    capacity: float
    costs: Sequence[int]
    """The crowding that each further replica of a range adds here."""
    host: int = 0
    least: float = 0.0
    """Replicas per range that it gets whatever its capacity, unless that crowds them."""
    left: float = 0.0
    """Replicas per range that are in no copyset yet."""

    def walk(self) -> Iterator[_Domain]:
        return chain([self], *(each.walk() for each in self.parts))

    def divide(self, replicas: float) -> None:
        """Share them out by capacity, as far as that crowds no range more than necessary."""
        self.left = replicas
        if not self.parts:
            return
        costs = sorted(chain.from_iterable(each.costs for each in self.parts))
        dearest = costs[ceil(replicas - NOTHING) - 1] if replicas > NOTHING else -1
        highs = [bisect_right(each.costs, dearest) for each in self.parts]
        lows = [
            max(bisect_left(each.costs, dearest), min(each.least, high))
            for each, high in zip(self.parts, highs, strict=True)
        ]
        level = _level([each.capacity for each in self.parts], lows, highs, replicas)
        for each, low, high in zip(self.parts, lows, highs, strict=True):
            each.divide(min(max(low, level * each.capacity), high))


def _level(capacities: Sequence[float], lows: Sequence[float], highs: Sequence[float], total: float) -> float:
    """The amount per capacity at which the parts, each within its bounds, add up to `total`."""
    bends = [(low / each, each) for each, low in zip(capacities, lows, strict=True)]
    bends += [(high / each, -each) for each, high in zip(capacities, highs, strict=True)]
    level, slope, lacking = 0.0, 0.0, total - sum(lows)
    for at, change in sorted(bends):
        if slope * (at - level) > lacking > 0:
            return level + lacking / slope
        if lacking <= 0:
            break
        level, slope, lacking = at, slope + change, lacking - slope * (at - level)
    return level


def _sides(
    hosts: Mapping[int, HostView], capacities: Mapping[int, float], copies: int, preferred: AbstractSet[int]
) -> dict[bool, _Domain]:
    """The trees of the preferred zones and of the others."""
    zones = defaultdict[tuple[bool, str], defaultdict[str, list[_Domain]]](lambda: defaultdict(list))
    for number, capacity in capacities.items():
        view = hosts[number]
        zones[number in preferred, view.zone][view.machine].append(_Domain((), capacity, [0], number))
    sides = defaultdict[bool, list[_Domain]](list)
    for (is_preferred, _), machines in zones.items():
        parts = [_joined(each, ON_ONE_MACHINE - 1, copies) for each in machines.values()]
        sides[is_preferred].append(_joined(parts, 1, copies))
    return {side: _joined(each, 0, copies) for side, each in sides.items()}


def _joined(parts: Sequence[_Domain], pair_cost: int, copies: int) -> _Domain:
    """A domain in which each pair of replicas adds `pair_cost` to the crowding."""
    cheapest = sorted(chain.from_iterable(each.costs for each in parts))[:copies]
    costs = [cost + pair_cost * others for others, cost in enumerate(cheapest)]
    if len(parts) == 1:
        return attrs.evolve(parts[0], costs=costs)
    return _Domain(parts, sum(each.capacity for each in parts), costs)


class _Division:
    """Divides all ranges among copysets exactly. Each set uses up a host or a domain's freedom to round."""

    def __init__(
        self, hosts: Mapping[int, HostView], root: _Domain, used: Counter[Copyset], copies: int
    ) -> None:
        self._hosts, self._root, self._used, self._copies = hosts, root, used, copies
        self._domains = [*root.walk()]
        self._whole = 1.0
        """The share of ranges that is in no copyset yet."""
        self._paths: dict[int, list[_Domain]] = defaultdict(list)
        """Each host's domains, itself last."""
        for domain in self._domains:
            for leaf in domain.walk():
                if leaf.host:
                    self._paths[leaf.host].append(domain)
        known = nsmallest(KNOWN_PER_HOST * len(hosts), used.items(), key=lambda each: (-each[1], each[0]))
        self._known = [each for each, _ in known if len(each) == copies and self._paths.keys() >= {*each}]
        self._shared = defaultdict[int, Counter[int]](Counter)
        """How many ranges each host has in common with others."""
        for each, count in known:
            for host in each:
                self._shared[host].update(dict.fromkeys(each, count))

    def run(self) -> Iterator[tuple[Copyset, float]]:
        least = least_crowding({host: self._hosts[host] for host in self._paths}, self._copies)
        full, total = {h for h in self._paths if self._hosts[h].burden is Burden.FULL}, self._used.total()
        # Sets with a full host cannot grow. They come first, or that host would be left over for new sets.
        for each in sorted(self._known, key=full.isdisjoint):
            has_room = all(self._paths[host][-1].left > NOTHING for host in each)
            most = 1.0 if full.isdisjoint(each) else self._used[each] / total
            if has_room and crowding(self._hosts, each) <= least and (share := self._take(each, most)):
                yield each, share
        while len(each := self._new()) == self._copies and (share := self._take(each)):
            yield each, share

    def _take(self, chosen: Copyset, most: float = 1.0) -> float:
        """As many ranges as leave every domain's average between the same two whole numbers."""
        counts, whole = Counter(chain.from_iterable(self._paths[host] for host in chosen)), self._whole
        share = whole - max(abs(counts.get(each, 0) * whole - each.left) for each in self._domains)
        share = min(share, most)
        if share <= NOTHING:
            return 0.0
        self._whole -= share
        for domain, count in counts.items():
            domain.left -= count * share
        return share

    def _new(self) -> Copyset:
        """Hosts that already share ranges stay together, so that fewer replicas move."""
        chosen, counts, shared = list[int](), Counter[_Domain](), Counter[int]()
        machines: set[str] = set()
        zones: set[str] = set()

        def rank(leaf: _Domain) -> tuple[bool, bool, bool, int, float, int]:
            view = self._hosts[leaf.host]
            is_apart = view.machine not in machines, view.zone not in zones, view.parted.isdisjoint(chosen)
            return *is_apart, shared.get(leaf.host, 0), round(leaf.left, 6), -leaf.host

        for _ in range(self._copies):
            if (best := max(self._open(self._root, counts), key=rank, default=None)) is None:
                break
            chosen.append(best.host)
            counts.update(self._paths[best.host])
            shared.update(self._shared[best.host])
            machines.add(self._hosts[best.host].machine)
            zones.add(self._hosts[best.host].zone)
        return tuple(sorted(chosen))

    def _open(self, domain: _Domain, counts: Mapping[_Domain, int]) -> list[_Domain]:
        """The hosts that may have the next replica. Domains that lack a whole one come first."""
        if domain.host:
            return [domain]
        lacking = [(each, each.left - counts.get(each, 0) * self._whole) for each in domain.parts]
        parts = [each for each, lacks in lacking if lacks > max(NOTHING, self._whole - NOTHING)]
        parts = parts or [each for each, lacks in lacking if lacks > NOTHING]
        return [leaf for each in parts for leaf in self._open(each, counts)]


def _uncrowded(hosts: Mapping[int, HostView], shares: Mapping[Copyset, float]) -> dict[Copyset, float]:
    """The tree is wrong where one machine is in several zones. The hosts of a crowded set find others."""
    found, least = defaultdict[Copyset, float](float), None
    for each, share in shares.items():
        least = least_crowding(hosts, len(each)) if least is None else least
        others = [] if crowding(hosts, each) <= least else [spread(hosts, len(each), [host]) for host in each]
        others = [other for other in others if crowding(hosts, other) <= least] or [[*each]]
        if crowding(hosts, others[0]) > least:
            others = [spread(hosts, len(each))]
        for other in others:
            found[tuple(sorted(other))] += share / len(others)
    return dict(found)
