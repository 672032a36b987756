"""Which ranges each copyset has during one round of the planner, and which could best move. Pure.

Neighbouring ranges move together, because transactions and scans within one copyset cost least.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import cached_property
from itertools import chain, product
from typing import Final, TypeVar

from multiraft.cluster.planning.copysets import NOTHING, Copyset, by_copyset, copysets
from multiraft.cluster.planning.layout import GroupView, HostView
from multiraft.cluster.planning.presence import Burden
from multiraft.types import GroupId

EXTREMES_MAX: Final = 16
"""Of the fullest and of the emptiest copysets, so many are compared although they have no host in common."""

T = TypeVar("T")


def first_and_some(ranked: Sequence[T], most: int, chance: random.Random) -> Sequence[T]:
    """The first ones, and others at random: if nothing can be done for the first, others still get a turn."""
    if len(ranked) <= most:
        return ranked
    others = sorted(chance.sample(range(most // 2, len(ranked)), most - most // 2))
    return [*ranked[: most // 2], *(ranked[place] for place in others)]


class Occupancy:
    """`groups` are in key order. Those in `ending` are about to merge into others, and take no room."""

    def __init__(
        self,
        hosts: Mapping[int, HostView],
        groups: Mapping[GroupId, GroupView],
        ending: AbstractSet[GroupId],
        copies: int,
        preferred: AbstractSet[int],
        chance: random.Random,
    ) -> None:
        self._groups, self._ending, self._random = groups, ending, chance
        self._placed = Counter([row.hosts for row in groups.values()])
        self._placed.subtract(groups[each].hosts for each in ending)
        self.used = by_copyset(self._placed)
        total = self.used.total()
        full = {number for number, host in hosts.items() if host.burden is Burden.FULL}
        zones = {hosts[each].zone for each in preferred - full}  # full hosts lead nothing
        preferred = {each for each in preferred if hosts[each].zone in zones}
        self.due = {
            each: total * part for each, part in copysets(hosts, self.used, copies, preferred).items()
        }
        """How many ranges each copyset should have."""
        self._spare_full(full)
        self.is_scattered = len(self.used) > len(self.due)
        """Whether ranges should move only to be in a copyset: more sets of hosts are in use than are needed,
        or one lacks the host in the preferred zones that each could have."""
        if not any(map(preferred.isdisjoint, self.due)):
            self.is_scattered |= any(map(preferred.isdisjoint, self.used))
        self.leads_unevenly = len({len(preferred & {*each}) for each in self.due} - {0}) > 1
        """Whether some copysets have more preferred hosts than others to share their leaders."""
        self._sets_of = defaultdict[int, list[Copyset]](list)
        for each in self.due:
            for host in each:
                self._sets_of[host].append(each)

    def _spare_full(self, full: AbstractSet[int]) -> None:
        """A copyset with a host that takes no writes gets no more ranges. The others are due them."""
        closed = {each: min(due, self.used[each]) for each, due in self.due.items() if full & {*each}}
        if closed and (rest := sum(due for each, due in self.due.items() if each not in closed)):
            factor = (self.used.total() - sum(closed.values())) / rest
            self.due = {each: due * factor for each, due in self.due.items()} | closed

    @cached_property
    def _ids(self) -> list[GroupId]:
        return [*self._groups]

    @cached_property
    def _places(self) -> dict[GroupId, int]:
        return dict(zip(self._ids, range(len(self._ids)), strict=True))

    @cached_property
    def _where(self) -> dict[GroupId, Copyset]:
        sets = {hosts: tuple(sorted(hosts)) for hosts in self._placed}
        return {group: sets[row.hosts] for group, row in self._groups.items()}

    @cached_property
    def _members(self) -> dict[Copyset, list[GroupId]]:
        """Ranges that have left since stay listed."""
        found = defaultdict[Copyset, list[GroupId]](list)
        for group, hosts in self._where.items():
            found[hosts].append(group)
        return found

    def move(self, group: GroupId, hosts: Sequence[int]) -> None:
        before, after = self._where[group], tuple(sorted(hosts))
        self._where[group] = after
        if group not in self._ending:
            self.used[before] -= 1
            self.used[after] += 1

    def excess(self, hosts: Copyset) -> float:
        """Ranges beyond its due. Negative: it has room."""
        excess = self.used[hosts] - self.due.get(hosts, 0.0)
        return excess if abs(excess) > NOTHING * (1 + self.used[hosts]) else 0.0

    def misplaced(self) -> int:
        """How many ranges have to move for all copysets to have their due."""
        return int(sum(max(0.0, due - self.used[each]) for each, due in self.due.items()))

    def strays(self) -> Iterator[GroupId]:
        """The ranges in no copyset, from a random one on."""
        if not self.used.keys() <= self.due.keys():
            start = self._random.randrange(len(self._ids))
            ids = chain(self._ids[start:], self._ids[:start])
            yield from (group for group in ids if self._where[group] not in self.due)

    def neighbours(self, group: GroupId) -> list[GroupId]:
        place = self._places[group]
        return [*self._ids[max(0, place - 1) : place], *self._ids[place + 1 : place + 2]]

    def choices(
        self, group: GroupId, keep: AbstractSet[int], fullness: Callable[[int], float]
    ) -> Iterator[Copyset]:
        """The copysets with the hosts in `keep`, the best for a range first: with room, then with most of its
        replicas, with its neighbour, and the emptiest."""
        on, beside = {*self._where[group]}, [self._where[each] for each in self.neighbours(group)]

        def rank(hosts: Copyset) -> tuple[bool, int, bool, float, Copyset]:
            new = len({*hosts} - on)
            return self.excess(hosts) >= 0, new, hosts not in beside, sum(map(fullness, hosts)), hosts

        near = {each for host in keep or on for each in self._sets_of[host] if keep <= {*each}}
        first = sorted((each for each in near if keep or self.excess(each) < 0), key=rank)
        yield from first
        if not keep:  # ranked only now: in a large cluster they are many, and seldom needed
            yield from sorted(self.due.keys() - {*first}, key=rank)

    def pairs(self, sources: Sequence[Copyset], targets: Sequence[Copyset]) -> list[tuple[Copyset, Copyset]]:
        """Those with a host in common, and those of the first sources and targets."""
        wanted = {*targets}
        near = [(one, other) for one in sources for host in one for other in self._sets_of[host]]
        fullest, emptiest = (first_and_some(each, EXTREMES_MAX, self._random) for each in (sources, targets))
        far = product(fullest, emptiest)
        return [pair for pair in dict.fromkeys(chain(near, far)) if pair[1] in wanted and pair[0] != pair[1]]

    def is_in(self, group: GroupId, hosts: Copyset) -> bool:
        return self._where[group] == hosts

    def border(self, source: Copyset, target: Copyset) -> list[GroupId]:
        """The ranges of `source` with a neighbour in `target`."""
        beside = (each for group in self._members[target] for each in self.neighbours(group))
        return [each for each in beside if self._where[each] == source]

    def some(self, hosts: Copyset, most: int) -> list[GroupId]:
        """A random sample of a copyset's ranges."""
        members = self._members[hosts]
        return self._random.sample(members, min(most, len(members)))
