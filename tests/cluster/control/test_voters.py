"""The directory's voters come to stand apart. Pure."""

from __future__ import annotations

import pytest

from multiraft.cluster.control.voters import next_change
from multiraft.cluster.model.table import Table
from multiraft.types import Member, Role


def voters(sites: list[tuple[str, str]], unheard: frozenset[int] = frozenset(), first=(1, 2, 3)) -> list[int]:
    """Of hosts in these zones and machines, once nothing changes any more. The first one leads."""
    table, voting = Table(), {*first}
    for number, (zone, machine) in enumerate(sites, 1):
        table.register(number, f"h{number}:1", zone, machine)
    for _ in range(10):
        members = [Member(n, f"h{n}:1", Role.VOTER if n in voting else Role.LEARNER) for n in table.hosts]
        step = next_change(table, members, table.hosts.keys() - unheard, set(), 1)
        if step is None:
            return sorted(voting)
        voting = (voting | {*step.promote}) - {*step.demote}
    pytest.fail("it does not come to rest")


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
