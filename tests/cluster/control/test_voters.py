"""The directory's voters come to stand apart. Pure."""

from __future__ import annotations

from collections import Counter
from itertools import combinations, product
from random import Random

import attrs
import pytest

from multiraft.cluster.control.voters import next_change
from multiraft.cluster.model.table import HostState, Table
from multiraft.types import Member, Role


def voters(sites, unheard=frozenset(), first=(1, 2, 3), drained=(), silent=frozenset()):
    """Of hosts in these zones and machines, once nothing changes any more. The first voter leads."""
    table, voting, leader = Table(), {*first}, first[0]
    for number, (zone, machine) in enumerate(sites, 1):
        table.register(number, f"h{number}:1", zone, machine)
    for number in drained:
        table.hosts[number] = attrs.evolve(table.hosts[number], state=HostState.DRAINING)
    for _ in range(6):
        members = [Member(n, f"h{n}:1", Role.VOTER if n in voting else Role.LEARNER) for n in table.hosts]
        step = next_change(table, members, table.hosts.keys() - unheard - silent, silent, leader)
        if step is None:
            return sorted(voting)
        assert voting.isdisjoint(step.promote)
        assert voting.issuperset(step.demote)
        voting = (voting | {*step.promote}) - {*step.demote}
        leader = leader if leader in voting else min(voting)
    pytest.fail("it does not come to rest")


def partitions(total, largest=9):
    if not total:
        yield ()
    for first in range(1, min(total, largest) + 1):
        yield from ((first, *rest) for rest in partitions(total - first, first))


def layouts(hosts):
    """Every way to put hosts on machines in zones; and zones on a single machine, as in a trial."""
    for zones in partitions(hosts):
        yield [(f"z{zone}", "m") for zone, size in enumerate(zones) for _ in range(size)]
        for machines in sorted({tuple(sorted(each)) for each in product(*map(partitions, zones))}):
            yield [
                (f"z{zone}", f"m{zone}.{machine}")
                for zone, sizes in enumerate(machines)
                for machine, size in enumerate(sizes)
                for _ in range(size)
            ]


def merit(sites, voting):
    """Whether they survive the loss of any machine, and of any zone; then how many they are."""
    zones, machines = zip(*(sites[each - 1] for each in voting), strict=True)
    return *(2 * max(Counter(each).values()) < len(voting) for each in (machines, zones)), len(voting)


@pytest.mark.slow
@pytest.mark.parametrize(
    "hosts", [1, 2, 3, 4, 5, *(pytest.param(n, marks=pytest.mark.slow) for n in range(6, 10))]
)
def test_every_layout_ends_with_the_best_voters(hosts):
    numbers = range(1, hosts + 1)
    starts = {tuple(way[:size]) for way in (numbers, numbers[::-1]) for size in (1, 3, 5) if size <= hosts}
    histories, random = [*product(sorted(starts), [(), (1,), (1, 2)][:hosts])], Random(hosts)
    for sites in layouts(hosts):
        for first, drained in histories if hosts < 7 else random.sample(histories, 2):
            staying = numbers[len(drained) :]
            best = max(merit(sites, each) for size in (1, 3, 5) for each in combinations(staying, size))
            found = voters(sites, first=first, drained=drained)
            assert {*found} <= {*staying}
            assert merit(sites, found) == best, (sites, first, drained)


def zoned(zones):
    return [(zone, str(machine)) for machine, zone in enumerate(zones)]


def test_five_voters_in_uneven_zones_become_three():
    assert voters(zoned("xxxyz"), first=(2, 1, 3, 4, 5)) == [2, 4, 5]


def test_any_two_of_six_hosts_can_be_drained():
    for drained in combinations(range(1, 7), 2):
        found = voters(zoned("xyzxyz"), first=(1, 2, 3, 4, 5), drained=drained)
        assert len({*found} - {*drained}) == len(found) == 3


def test_a_drain_waits_for_a_learner_that_lags():
    assert voters(zoned("xyzx"), unheard={4}, drained=[3]) == [1, 2, 3]


def test_an_absent_host_gives_no_zone_the_majority():
    sites, five = zoned("xyzxyx"), (1, 2, 3, 4, 5)
    assert voters(sites, unheard={5}, first=five) == [*five], "it may only be slow"
    assert voters(sites, silent={5}, first=five) == voters(sites, unheard={5}) == [1, 2, 3]


def test_no_zone_has_the_majority_where_there_are_enough() -> None:
    sites = [("a", "1"), ("a", "2"), ("b", "3"), ("c", "4")]
    assert voters(sites) == voters(sites, first=[1]) == [1, 3, 4]
    assert voters(sites, frozenset({3})) == [1, 2, 3], "not while a voter does not answer"


def test_nor_has_a_machine_with_many_hosts() -> None:
    for first in ([1], [1, 2, 3]):
        found = voters([("", machine) for machine in "aaabcd"], first=first)
        assert found in ([1, 2, 4, 5, 6], [1, 3, 4, 5, 6])


def test_new_voters_are_spread_at_once():
    table = Table()
    for number, machine in enumerate("abcbbbaac", 1):
        table.register(number, f"h{number}:1", "", machine)
    members = [Member(n, f"h{n}:1", Role.VOTER if n <= 3 else Role.LEARNER) for n in table.hosts]
    assert next_change(table, members, table.hosts.keys(), set(), 1).promote == (4, 7)
