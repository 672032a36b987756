"""What a cluster says is wrong with it, in words. Pure."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow, HostState, Table
from multiraft.cluster.planning.layout import HostView
from multiraft.cluster.planning.planner import plan
from multiraft.cluster.planning.status import Judged, alike, status_of
from multiraft.cluster.planning.views import Views
from multiraft.types import KeyRange, Member, Role


def cluster(*sites: tuple[str, str], on: tuple[int, ...] = (1, 2, 3)) -> Table:
    """A host in each zone and machine, and one group."""
    table = Table()
    for number, (zone, machine) in enumerate(sites, 1):
        table.register(number, f"h{number}:1", zone, machine)
    members = tuple(Member(number, f"h{number}:1") for number in on)
    table.report(GroupRow(1, KeyRange(), (0, 1), members))
    table.configure({"copies": 3})
    return table


JUDGED = Judged()
"""Of all tests: what it has kept of one table must never show for another, or after a change."""


def waits(table: Table, *known: str) -> str | None:
    reasons = dict.fromkeys((1,) * len(known), known[0] if known else "")
    found = status_of(table, 1, reasons)
    assert status_of(table.copy(), 1, reasons, judged=JUDGED) == found
    return found.groups[0].waits


APART = [(letter, letter) for letter in "abcde"]


def test_a_group_that_is_well_waits_for_nothing() -> None:
    assert waits(cluster(*APART)) is None
    assert status_of(cluster(*APART), 1, {}).warnings == ()


def test_what_a_group_waits_for_is_named() -> None:
    table = cluster(*APART[:3])
    table.mark(3, HostState.GONE)
    assert waits(table) == "the replica on host 3 is lost, and there is no other host for it"
    table.mark(3, HostState.DRAINING)
    assert waits(table) == "the replica on host 3 must move, and there is no other host for it"
    table.register(4, "h4:1", "d", "d")
    assert waits(table) == "the replica on host 3 must move; scheduled"
    full = status_of(table, 1, {}, not_ready={4: "its disk is full"}).groups[0].waits
    assert full == "the replica on host 3 must move, and host 4 cannot take replicas: its disk is full"
    assert status_of(table, 1, {}, not_ready={2: "its disk is full"}).groups[0].waits == waits(table)
    table.configure({"paused": True})
    assert waits(table) == "the replica on host 3 must move; the cluster is paused"
    table.aim(1, [1, 2, 4])
    assert (
        waits(table, "host 4 has no replica yet")
        == "a replica is moving to host 4: host 4 has no replica yet"
    )
    assert (
        waits(cluster(*APART[:2], on=(1, 2)))
        == "1 of 3 replicas is missing, and there is no other host for it"
    )
    assert waits(cluster(*APART, on=(1, 2, 3, 4))) == "it has 1 replica more than wanted; scheduled"
    crowded = cluster(("a", "a"), ("a", "a"), ("b", "b"), ("c", "c"))
    assert waits(crowded) == "replicas could be spread over more failure domains; scheduled"


def test_what_is_wrong_with_the_hosts_is_named() -> None:
    def warnings(*sites: tuple[str, str]) -> str:
        return "\n".join(status_of(cluster(*sites, on=(1,)), 1, {}).warnings)

    assert "3 replicas, and 2 hosts are up: add hosts, or lower `copies`" in warnings(*APART[:2])
    assert "on 2 machines: one machine failure loses several replicas" in warnings(
        ("", "x"), ("", "x"), ("", "y")
    )
    assert "host 2 named no zone, and others did" in warnings(("a", "a"), ("", "b"), ("c", "c"))
    two = cluster(*APART)
    two.configure({"copies": 2})
    assert "a group stops when that host fails" in status_of(two, 1, {}).warnings[0]
    assert "there are 2 zones" in warnings(("a", "a"), ("a", "b"), ("c", "c"))
    uneven = warnings(("a", "1"), ("a", "2"), ("b", "3"), ("b", "4"), ("c", "5"))
    assert (
        uneven == "zone 'c' has as many replicas as 'a' but less capacity: host 5 must hold 2.0 times as much"
    )
    misspelled = warnings(("eu-west", "1"), ("eu-west", "2"), ("eu-wset", "3"))
    assert "zone 'eu-wset' of host 3 looks like 'eu-west' misspelled" in misspelled
    later = warnings(("us-east-1a", "1"), ("us-east-1b", "2"), ("us-east1b", "3"))
    assert "zone 'us-east1b' of host 3 looks like 'us-east-1b' misspelled" in later


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("eu-west-1a", "EU-West-1a", True),
        ("eu-west-1a", "eu_west_1a", True),
        ("eu-west-1a", "eu-wset-1a", True),
        ("eu-west-1a", "eu-wst-1a", True),
        ("eu-1a", "eu-la", True),
        ("us-east-1c", "us-esst-1c", True),
        ("rack-a-1", "rack-b-1", False),
        ("fra-1", "ara-1", False),
        ("eu-west-1a", "eu-west-1b", False),
        ("us-east", "us-west", False),
        ("rack-1", "rack-11", False),
        ("rack-12", "rack-21", False),
        ("a", "b", False),
    ],
)
def test_names_with_a_slip_are_told_from_others(one: str, other: str, same: bool) -> None:
    assert alike(one, other) is same


def test_settings_are_shown_as_they_are() -> None:
    assert status_of(cluster(*APART), 1, {}).settings == Settings(copies=3)


def test_what_a_table_has_counted_follows_its_changes() -> None:
    table = cluster(*APART)
    moved = tuple(Member(number, f"h{number}:1") for number in (1, 2, 4))
    changes: list[Callable[[], object]] = [
        lambda: table.aim(1, [1, 2, 4]),
        lambda: table.report(GroupRow(1, KeyRange(b"", b"m"), (0, 2), moved)),
        lambda: table.report(GroupRow(2, KeyRange(b"m"), (0, 2), (*moved, Member(9, "h9:1")))),
        lambda: table.expect(["h9:1"]),
        lambda: table.register(77, "h4:1", "d", "d"),
        lambda: table.unite(2, GroupRow(1, KeyRange(), (0, 3), moved)),
    ]
    for change in changes:
        change()
        fresh = Table.decode(table.encode())
        assert [*table.in_order()] == [*fresh.in_order()]
        assert table.arriving() == fresh.arriving()
        assert [*map(table.carried_by, table.hosts)] == [*map(fresh.carried_by, fresh.hosts)]


def test_silent_hosts_that_stop_a_group_or_all_repairs_are_named() -> None:
    table = cluster(*APART)
    assert status_of(table, 1, {}, silent={3, 4}).groups[0].waits is None
    found = status_of(table, 1, {}, silent={2, 3}, cut_off=True)
    assert (found.groups[0].waits or "").startswith("it has no majority without hosts 2, 3: restart")
    assert "nothing is repaired" in found.warnings[0]


@pytest.mark.parametrize(
    ("members", "said", "target"),
    [
        ("1 2- 3-", "new replicas have no vote yet", {1, 2, 3}),
        ("1 2 3- 9", "a member is on no known host", {1, 2, 3}),
        ("1 2 9", "1 of 3 replicas is missing; scheduled", {1, 2, 3}),
        ("1 8 9", "2 of 3 replicas are missing; scheduled", {1, 2, 3}),
        ("1 4 9", "the replica on host 4 is lost; scheduled", {1, 2, 4}),
        ("1 2 3", None, set()),
    ],
)
def test_a_half_that_was_split_off_in_the_middle_of_a_move_gets_a_target(
    members: str, said: str | None, target: set[int]
) -> None:
    """`-`: a learner. Hosts 8 and 9 were removed before the half was first reported, and 4 is gone."""
    table = cluster(*APART[:4])
    table.mark(4, HostState.GONE)
    found = [Member(int(n[0]), f"h{n[0]}:1", Role.LEARNER if n[1:] else Role.VOTER) for n in members.split()]
    table.report(GroupRow(1, KeyRange(), (0, 2), tuple(found)))
    assert waits(table) == said
    hosts = {number: HostView(row.zone, row.machine, state=row.state) for number, row in table.hosts.items()}
    made = plan(hosts, Views().of(table.groups.values(), table.places(), {1: (1, 0.0)}), Settings())
    table.follow([(group, (), on) for group, on in made.hosts.items()])
    assert {*table.groups[1].target} == target
