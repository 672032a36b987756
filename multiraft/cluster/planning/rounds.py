"""The state of one round of planning, which planner.py and balance.py add their decisions to. Pure."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain
from typing import Final, NamedTuple

from multiraft.cluster.model.settings import Settings
from multiraft.cluster.planning.copysets import Copyset
from multiraft.cluster.planning.layout import (
    GONE,
    UP,
    GroupView,
    HostView,
    Measure,
    crowding,
)
from multiraft.cluster.planning.occupancy import Occupancy
from multiraft.cluster.planning.presence import Burden, report_s
from multiraft.types import GroupId

COPIES_BAND: Final = 0.05
"""Two hosts whose copies differ by less than this part of an average host's are equal."""
LEADERS_BAND: Final = 0.08
LOAD_BAND: Final = 0.20
LOAD_LEAST: Final = 250
"""Operations between two reports that an average host counts as having. Among fewer, chance makes the
differences."""
FOLLOWS: Final = 0.4
"""What a write costs a follower, as a part of what it costs the leader."""

MISSING, STRANDED, ON_LEAVING, CLOSE, SURPLUS = range(5)
"""What may be wrong with where a group is; the worst first."""
WHY: Final = (
    "add a missing replica",
    "cancel a blocked move",
    "move a replica off a draining host",
    "spread replicas over failure domains",
)
DROPPED: Final = "remove an unneeded replica"


class Plan(NamedTuple):
    """What is to change."""

    hosts: dict[GroupId, tuple[int, ...]]
    """New targets."""
    leaders: dict[GroupId, int]
    """Hosts that groups are handed to."""
    why: Counter[str]
    copies_left: int = 0
    """Copies that are to move before all is well: these, and those of rounds to come."""
    leaders_left: int = 0
    followed: AbstractSet[GroupId] = frozenset()
    """Groups that their writers are to lead."""

    @property
    def mends(self) -> bool:
        """Whether it is about copies that are missing or in danger. Other moves can wait."""
        return any(self.why[each] for each in (*WHY, DROPPED))


class Round:
    """Its counts follow each decision, so that the next one sees what came of those before."""

    def __init__(
        self,
        hosts: Mapping[int, HostView],
        groups: Mapping[GroupId, GroupView],
        settings: Settings,
        turn: int,
        small: Sequence[Sequence[GroupId]],
        most: float,
    ) -> None:
        self.most = most
        self.hosts, self.groups, self.settings = hosts, groups, settings
        self.wanted = settings.copies
        self.random = random.Random(turn)
        self.plan = Plan({}, {}, Counter())
        self.up = [number for number, host in hosts.items() if host.state is UP]
        self.preferred = {number for number in self.up if hosts[number].zone in settings.leader_zones}
        """Hosts in `leader_zones`. Balance takes neither a leader nor a group's last replica from there."""
        rows = groups.values()
        self.small = small
        self.ending = {group for row in small for group in row[1:]}
        """Groups that others are about to take in. They count as taken in: else balance would make room for
        them, and take that back."""
        self.sets = Occupancy(hosts, groups, self.ending, self.wanted, self.preferred, self.random)
        staying = [row for id_, row in groups.items() if id_ not in self.ending] if small else rows
        self.copies = Counter(chain.from_iterable([row.hosts for row in staying]))
        self.leaders = Counter([row.leader if row.leader in row.hosts else row.seat for row in rows])
        self.load: defaultdict[int, float] = defaultdict(float)
        self.served = self.load if self.wanted == 2 else defaultdict[int, float](float)
        """The load if all replicas took turns to lead. So no data moves because of where leaders are. Of two
        replicas only one can lead."""
        self.part = FOLLOWS if self.wanted == 2 else FOLLOWS + (1 - FOLLOWS) / self.wanted
        """Of a group's load, what each replica adds to that."""
        self.repairing: set[int] = set()
        """Hosts that replace lost replicas. Balance would take their time."""
        self.arriving: Counter[int] = Counter()
        self.sending = Counter[int]()
        """Replicas on their way, by the host of their leader."""
        self.stuck = Counter[int]()
        """On their way without a leader. They cost a host nothing, but the directory's limit counts them."""
        for row in rows:
            if row.load:
                self.count_load(row.hosts, row.load)
                self.load[row.seat] += row.load * (1 - FOLLOWS)
            if row.coming:  # without a leader it stays on its way, and must not keep others back
                (self.arriving if row.leader else self.stuck).update(row.coming)
                self.sending[row.leader] += len(row.coming)
                if row.leader and any(hosts[h].state is GONE for h in row.leaving):
                    self.repairing.update((row.leader, *row.coming))
        room = sum(hosts[number].capacity for number in self.up) or 1.0
        load_mean = max(LOAD_LEAST / report_s(settings), sum(self.load.values()) / room)
        self.by_copies = Measure(hosts, self.copies, max(1.0, len(staying) * self.wanted / room), COPIES_BAND)
        self.by_leaders = Measure(hosts, self.leaders, max(1.0, len(groups) / room), LEADERS_BAND)
        self.by_load = Measure(hosts, self.load, load_mean, LOAD_BAND)
        self.by_served = Measure(hosts, self.served, load_mean, LOAD_BAND)
        self.followed: set[GroupId] = set()

    def fullness(self, host: int) -> float:
        return self.by_copies.share(host) + self.by_served.share(host)

    def count_load(self, hosts: Iterable[int], load: float) -> None:
        for host in hosts:
            self.load[host] += load * FOLLOWS
            if self.served is not self.load:
                self.served[host] += load * self.part

    def hand_over(self, group: GroupId, target: int, why: str) -> None:
        row = self.groups[group]
        self.plan.leaders[group] = target
        self.plan.why[why] += 1
        self.count_leader(row, target)

    def count_leader(self, row: GroupView, target: int) -> None:
        self.leaders[row.leader] -= 1
        self.leaders[target] += 1
        moved = row.load * (1 - FOLLOWS)
        self.load[row.leader] -= moved
        self.load[target] += moved

    def move(self, group: GroupId, hosts: tuple[int, ...], why: str) -> None:
        row = self.groups[group]
        self.plan.hosts[group] = hosts
        self.sets.move(group, hosts)
        self.plan.why[why] += 1
        if row.is_alone and len(hosts) <= 2 and row.seat not in hosts:
            self.count_leader(row._replace(leader=row.seat), hosts[0])
        one = group not in self.ending
        for host in set(row.hosts).difference(hosts):
            self.copies[host] -= one
            self.count_load([host], -row.load)
        for host in set(hosts).difference(row.hosts):
            self.copies[host] += one
            self.count_load([host], row.load)
            self.arriving[host] += 1
            self.sending[row.leader] += 1
        if any(self.hosts[host].state is GONE for host in row.hosts):
            self.repairing.update((row.leader, *{*hosts}.difference(row.hosts)))

    def open_to(self, host: int) -> bool:
        """Whether the host may be given one more copy now."""
        return self.hosts[host].ready and self.open_to_repair(host)

    def open_to_repair(self, host: int) -> bool:
        """The same for a replica that is missing or misplaced, which a slow host takes too."""
        view = self.hosts[host]
        return view.takes_repairs and self.arriving[host] < min(
            view.room, self.settings.arriving_max - self.stuck[host]
        )

    def may_lead(self, host: int) -> bool:
        """Whether leaders may be on the host. One with a full disk would hand them back."""
        view = self.hosts[host]
        return view.state is UP and not (view.slow or view.lacks_functions) and view.burden is not Burden.FULL

    def leaves_zones(self, before: Sequence[int], after: Sequence[int]) -> bool:
        return not self.preferred.isdisjoint(before) and self.preferred.isdisjoint(after)

    def arranged(self, group: GroupId, copyset: Copyset, crowd: int) -> tuple[int, ...] | None:
        """The target that brings a group into a copyset. None: it must not go there."""
        row, hosts = self.groups[group], self.hosts
        new = [h for h in copyset if h not in row.hosts]
        if len(copyset) < min(self.wanted, len(row.hosts)):  # too few hosts are up
            return None
        if crowding(hosts, copyset) > crowd or any(group in hosts[h].unfit for h in new):
            return None
        if any(row.leader in hosts[h].parted for h in new):
            return None  # another would have to lead, which is not weighed here
        heirs = (h for h in copyset if self.may_lead(h) and hosts[h].parted.isdisjoint(copyset))
        if row.leader and row.leader not in copyset and not any(heirs):
            return None
        # Where not all replicas vote, the first named get the votes.
        new.sort(key=lambda h: (not self.may_lead(h), h not in self.preferred, self.by_leaders.share(h)))
        return *(h for h in row.hosts if h in copyset), *new
