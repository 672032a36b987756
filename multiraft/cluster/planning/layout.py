"""Hosts and groups as the planner sees them, and what can be said of one group's place. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from math import inf
from typing import Final, NamedTuple

from multiraft.cluster.model.table import HostState
from multiraft.cluster.planning.presence import Burden

ON_ONE_MACHINE: Final = 10
"""How much worse two copies on one machine are than two in one zone."""
ROOM_MAX: Final = 1000

UP, DRAINING, GONE = HostState.UP, HostState.DRAINING, HostState.GONE


class HostView(NamedTuple):
    """A host, as the planner sees it."""

    zone: str
    machine: str
    capacity: float = 1.0
    state: HostState = UP
    ready: bool = True
    """It is heard without a break, has caught up and has room: it may be given more."""
    slow: bool = False
    """It holds up the groups that it leads: others are to lead them."""
    room: int = ROOM_MAX
    """Groups that may be on their way to it now; fewer while there are clients (pace.py)."""
    parted: AbstractSet[int] = frozenset()
    """Hosts that are up, and that it cannot talk with."""
    burden: Burden = Burden.NONE
    """Such a host is not ready, and yet its copies may move: that is how it gets rid of some."""
    balances_leaders: bool = True
    """`HostConfig.balance_leaders`."""
    writes: AbstractSet[int] = frozenset()
    """Groups that it writes nearly alone, and has the CPU to lead (writers.py)."""
    lacks_functions: bool = False
    """Calls would fail on the groups that it leads: others are to lead them."""
    unfit: AbstractSet[int] = frozenset()
    """Groups whose replicas keep stopping there. Only a repair or a drain brings them back."""
    is_awaited: bool = False
    """It is not ready only because it is starting or catching up."""
    sends: float = inf
    """New replicas that rebalancing may have on their way from the groups that it leads (pace.py)."""
    is_only_slow: bool = False
    """It is not ready only because it is slow. A slow replica is better than none."""
    is_on_probation: bool = False
    """It has failed repeatedly (liveness/probation.py). It gets only leaders that must leave another host."""

    @property
    def takes_repairs(self) -> bool:
        """Whether it may get a replica that is missing, or must leave another host."""
        return self.ready or self.is_only_slow

    @property
    def takes_leaders(self) -> bool:
        """Whether it may get leaders that could as well stay where they are."""
        return self.ready and self.balances_leaders and not self.is_on_probation

    @property
    def takes_part(self) -> bool:
        """Whether its members can be counted on while other copies of their groups move."""
        return self.ready or self.burden is Burden.STRAINED


class GroupView(NamedTuple):
    """A group, as the planner sees it."""

    hosts: tuple[int, ...]
    """Those that are to carry it."""
    leader: int = 0
    """Its leader's host. 0: none is known, so it may have no majority."""
    load: float = 0.0
    """What leading it costs, in any unit that is the same for all."""
    settled: bool = True
    """Its members are on those hosts. False: it is on its way."""
    coming: tuple[int, ...] = ()
    """Those of `hosts` whose copy is still on its way."""
    learners: tuple[int, ...] = ()
    """Those whose member has no vote, and cannot lead."""
    leaving: tuple[int, ...] = ()
    """Others whose member has a vote, and is to go."""
    adrift: int = 0
    """How many members it has, if it has no target and needs one: it lacks votes, or a member is on no known
    host. A half that was split off in the middle of a move begins so. 0: it does not."""

    @property
    def is_alone(self) -> bool:
        """It is to have one voter, so it is led where that is: its leader goes with that copy."""
        # Hosts that have no member yet are no learners.
        has_one = len(self.hosts) == 2 and (bool(self.learners) or self.leader not in self.hosts)
        return self.leader != 0 and (len(self.hosts) == 1 or has_one)

    @property
    def seat(self) -> int:
        """Where it is led once it has arrived. If a single voter goes, the first named host gets the vote."""
        return self.hosts[0] if self.leader not in self.hosts and self.is_alone else self.leader


def crowding(hosts: Mapping[int, HostView], carriers: Sequence[int]) -> int:
    """How close together copies are: the pairs in one zone, and those on one machine ten times."""
    found = 0
    for place, one in enumerate(carriers):
        mine = hosts[one]
        for other in carriers[:place]:
            theirs = hosts[other]
            if mine.machine == theirs.machine:
                found += ON_ONE_MACHINE
            elif mine.zone == theirs.zone:
                found += 1
    return found


def shared_by(hosts: Mapping[int, HostView]) -> Callable[[Sequence[int]], bool]:
    """Tells whether `crowding` is above 0, in a fifth of the time: all groups are asked that in each plan."""
    bits: dict[tuple[str, str], int] = {}
    grounds = {
        number: sum(bits.setdefault(name, 1 << len(bits)) for name in (("z", host.zone), ("m", host.machine)))
        for number, host in hosts.items()
    }

    def shares(carriers: Sequence[int]) -> bool:
        taken = 0
        for number in carriers:
            if taken & grounds[number]:
                return True
            taken |= grounds[number]
        return False

    return shares


def least_crowding(hosts: Mapping[int, HostView], copies: int) -> int:
    """What the hosts that are up allow for so many copies."""
    return crowding(hosts, spread(hosts, copies))


def spread(hosts: Mapping[int, HostView], copies: int, beside: Sequence[int] = ()) -> list[int]:
    """Hosts that are up and far apart, starting with `beside`."""
    up = [number for number, host in hosts.items() if host.state is UP]
    chosen = [*beside]
    while len(chosen) < min(copies, len(up)):
        others = (number for number in up if number not in chosen)
        chosen.append(min(others, key=lambda number: crowding(hosts, [*chosen, number])))
    return chosen


def by_average(hosts: Mapping[int, HostView]) -> dict[int, HostView]:
    """The hosts, with a capacity of 1 for the average one that is up. People may use any unit for it."""
    up = [host.capacity for host in hosts.values() if host.state is UP]
    unit = sum(up) / len(up) if up else 1.0
    return {number: host._replace(capacity=host.capacity / unit) for number, host in hosts.items()}


class Measure(NamedTuple):
    """Something that hosts should have in proportion to their capacity: replicas, leaders or load.

    Its imbalance is the sum over the hosts of their shares squared, weighted by capacity.
    """

    hosts: Mapping[int, HostView]
    amounts: Mapping[int, float]
    mean: float
    """What an average host has."""
    band: float
    """Shares that differ by less are equal."""

    def share(self, host: int) -> float:
        return self.amounts[host] / self.hosts[host].capacity / self.mean

    def gain(self, source: int, target: int, amount: float) -> float:
        """By how much the imbalance falls if `amount` moves, less what the move has to be worth."""
        part = amount / self.mean
        middle = (1 / self.hosts[source].capacity + 1 / self.hosts[target].capacity) / 2
        return part * (self.share(source) - self.share(target) - part * middle - self.band)
