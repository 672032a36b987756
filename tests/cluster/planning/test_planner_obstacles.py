"""The planner, where something is in the way: it does what can be done, and then comes to rest."""

from __future__ import annotations

import pytest

from multiraft.cluster.model.settings import Settings
from multiraft.cluster.planning.layout import DRAINING, GONE, GroupView, HostView
from multiraft.cluster.planning.planner import plan
from multiraft.cluster.planning.presence import Burden
from tests.cluster.planning.paper import machines, settled


def part(hosts: dict[int, HostView], one: int, *others: int) -> None:
    """Break the links between a host and others."""
    for other in others:
        hosts[one] = hosts[one]._replace(parted={*hosts[one].parted, other})
        hosts[other] = hosts[other]._replace(parted={*hosts[other].parted, one})


def test_groups_without_a_place_hold_up_no_others() -> None:
    hosts = machines(4)
    hosts[3] = hosts[3]._replace(ready=False)
    hosts[4] = hosts[4]._replace(state=GONE, ready=False)
    groups = {group: GroupView((1, 2, 4), leader=1) for group in range(1, 100)}
    assert plan(hosts, {**groups, 100: GroupView((1, 3, 4), leader=1)}, Settings()).hosts == {100: (1, 3, 2)}


def test_groups_that_wait_for_a_busy_host_hold_up_no_others() -> None:
    hosts = machines(3, 2)
    hosts[5] = hosts[5]._replace(state=GONE, ready=False)
    hosts[6] = hosts[6]._replace(room=0)
    hosts[2] = hosts[2]._replace(state=DRAINING)
    groups = {group: GroupView((1, 3, 5), leader=1) for group in range(1, 100)}
    assert plan(hosts, {**groups, 100: GroupView((2, 3, 6), leader=3)}, Settings()).hosts == {100: (3, 6, 1)}


@pytest.mark.parametrize("unit", [1 / 64, 16.0, 1024.0])
def test_the_unit_of_capacity_changes_nothing(unit: float) -> None:
    hosts = {number: host._replace(capacity=unit) for number, host in machines(6).items()}
    paper, usual = settled(hosts, 24), settled(machines(6), 24)
    assert (paper.members, paper.leader) == (usual.members, usual.leader)


def test_a_draining_host_hands_over_only_to_hosts_that_it_reaches() -> None:
    hosts = machines(4)
    hosts[1] = hosts[1]._replace(state=DRAINING)
    part(hosts, 1, 2)
    groups = {7: GroupView((1, 2, 3), leader=1)}
    assert plan(hosts, groups, Settings()).leaders == {7: 3}
    hosts[3] = hosts[3]._replace(slow=True, ready=False)
    made = plan(hosts, groups, Settings())
    assert (made.leaders, made.hosts) == ({}, {7: (2, 3, 4)}), "where there is none, its copy moves at once"


def test_a_drain_waits_for_no_successor_whose_disk_is_full() -> None:
    """That host hands back what it is given, so the leader's copy would never have its turn."""
    hosts = machines(4)
    hosts[1] = hosts[1]._replace(state=DRAINING)
    hosts[2] = hosts[2]._replace(ready=False, burden=Burden.FULL)
    hosts[3] = hosts[3]._replace(ready=False, burden=Burden.STRAINED)
    groups = {7: GroupView((1, 2, 3), leader=1)}
    assert plan(hosts, groups, Settings()).leaders == {7: 3}, "little room is enough to lead"
    hosts[3] = hosts[3]._replace(slow=True)
    made = plan(hosts, groups, Settings())
    assert (made.leaders, made.hosts) == ({}, {7: (2, 3, 4)})


ON_ITS_WAY = GroupView((2, 3, 4), leader=2, settled=False, coming=(4,), leaving=(1,))


@pytest.mark.parametrize("obstacle", ["full", "draining", "parted"])
def test_a_copy_that_cannot_arrive_goes_elsewhere(obstacle: str) -> None:
    hosts = machines(5)
    hosts[1] = hosts[1]._replace(state=GONE, ready=False)
    if obstacle == "full":
        hosts[4] = hosts[4]._replace(ready=False, burden=Burden.FULL)
    elif obstacle == "draining":
        hosts[4] = hosts[4]._replace(state=DRAINING)
    else:
        part(hosts, 4, 2, 3)
    assert plan(hosts, {7: ON_ITS_WAY}, Settings()).hosts == {7: (2, 3, 5)}


def test_a_copy_that_can_still_arrive_stays_on_its_way() -> None:
    hosts = machines(5)
    hosts[4] = hosts[4]._replace(ready=False, burden=Burden.STRAINED)
    part(hosts, 4, 2)
    made = plan(hosts, {7: ON_ITS_WAY}, Settings())
    assert (made.hosts, made.leaders) == ({}, {7: 3})


def test_no_copy_is_sent_where_no_leader_reaches() -> None:
    """Not as a repair, nor for balance, nor to a small neighbour: it would be called back each time."""
    hosts = machines(5)
    part(hosts, 4, 1, 2, 3)
    groups = {group: GroupView((1, 2, 3), leader=1 + group % 3) for group in range(1, 31)}
    assert all(4 not in target for target in plan(hosts, groups, Settings()).hosts.values())
    neighbours = {1: GroupView((2, 3, 4), leader=2), 2: groups[2]}
    assert plan(hosts, neighbours, Settings(), small=[[1, 2]]).hosts == {}
    hosts[1] = hosts[1]._replace(state=GONE, ready=False)
    assert plan(hosts, {1: groups[1]}, Settings()).hosts == {1: (2, 3, 5)}


def test_fewer_copies_free_a_group_that_would_never_arrive() -> None:
    hosts = machines(4)
    hosts[1] = hosts[1]._replace(state=DRAINING)
    lost = {**hosts, 4: hosts[4]._replace(state=GONE, ready=False)}
    assert plan(lost, {7: ON_ITS_WAY}, Settings(copies=2)).hosts == {7: (2, 3)}
    part(hosts, 4, 2, 3)
    assert plan(hosts, {7: ON_ITS_WAY}, Settings(copies=2)).hosts == {7: (2, 3)}


@pytest.mark.parametrize("crowd", [8, 40])
def test_empty_hosts_that_can_take_nothing_keep_no_others_empty(crowd: int) -> None:
    """Each machine has one copy of each group, so those of the crowded one have all that they may have."""
    paper = settled({number: HostView("", name) for number, name in enumerate("AB" + "C" * crowd, 1)}, 80)
    paper.hosts[99] = HostView("", "A")
    paper.settle()
    assert paper.carried(99) >= 38


def test_a_tiny_host_keeps_no_others_empty() -> None:
    hosts = machines(7)
    hosts[4] = hosts[4]._replace(capacity=0.05)
    paper = settled({number: hosts[number] for number in range(1, 5)}, 12)
    paper.hosts = hosts
    paper.settle()
    assert [paper.carried(host) for host in hosts] == [6, 6, 6, 0, 6, 6, 6]


def test_load_goes_past_an_idle_host_that_can_take_none() -> None:
    hosts = machines(3)
    hosts[2] = hosts[2]._replace(capacity=0.01)
    groups = {group: GroupView((1,), leader=1, load=1000.0) for group in (1, 2)}
    groups |= {group: GroupView((3,), leader=3, load=1.0) for group in (3, 4)}
    assert (3,) in plan(hosts, groups, Settings(copies=1)).hosts.values()


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 6])
def test_of_two_copies_the_one_that_votes_moves_too(count: int) -> None:
    hosts = machines(count)
    on: dict[int, tuple[int, ...]] = {group: (1, 2 + group % 2) for group in range(60)}
    for turn in range(100):
        groups = {group: GroupView(pair, pair[0], learners=pair[1:]) for group, pair in on.items()}
        made = plan(hosts, groups, Settings(copies=2), turn)
        on |= made.hosts  # a voter that stays is named first, and else the first named gets the vote
    assert not made.hosts
    for host in hosts:
        assert abs(sum(pair[0] == host for pair in on.values()) - 60 / count) <= 2
        assert abs(sum(host in pair for pair in on.values()) - 120 / count) <= 2


def test_a_single_voter_on_its_way_counts_as_arrived() -> None:
    groups = {group: GroupView((1, 2), leader=1, learners=(2,)) for group in range(30)}
    made = plan(machines(3), groups, Settings(copies=2))
    for group, target in made.hosts.items():
        learners = tuple(host for host in target if host == 2)
        groups[group] = GroupView(target, 1, settled=False, coming=(3,), learners=learners)
    assert sum(row.seat == 3 for row in groups.values()) >= 10


def test_no_repair_is_sent_to_a_host_for_which_the_directory_takes_no_more() -> None:
    """It counts all that are on their way, also groups without a leader, which never arrive."""
    hosts = machines(6)
    for lost in (1, 2):
        hosts[lost] = hosts[lost]._replace(state=GONE, ready=False)
    groups = {group: GroupView((1, 2, 5), settled=False, coming=(5,)) for group in range(2)}
    groups |= {group: GroupView((3, 4, 6), leader=6) for group in range(2, 5)}
    groups[9] = GroupView((2, 3, 4), leader=3)
    assert plan(hosts, groups, Settings(arriving_max=3)).hosts[9] == (3, 4, 5)
    assert plan(hosts, groups, Settings(arriving_max=2)).hosts[9] == (3, 4, 6)
    hosts[6] = hosts[6]._replace(zone=hosts[3].zone)
    assert plan(hosts, groups, Settings(arriving_max=2)).hosts[9] == (3, 4, 6), "it waits for no better place"


def test_balance_brings_no_copy_where_its_leader_would_have_to_give_way() -> None:
    """What that costs was not weighed: the next rounds took the copy back, then the leader, for ever."""
    hosts = machines(4)
    part(hosts, 4, 1)
    groups = {group: GroupView((1, 2, 3), leader=1 + group % 3) for group in range(30)}
    assert {groups[group].leader for group in plan(hosts, groups, Settings()).hosts} == {2, 3}


def test_a_single_voter_does_not_move_out_of_reach_of_its_learner() -> None:
    hosts = machines(3)
    part(hosts, 2, 3)
    groups = {group: GroupView((1, 2), leader=1, learners=(2,)) for group in range(30)}
    assert {*plan(hosts, groups, Settings(copies=2)).hosts.values()} == {(1, 3)}


@pytest.mark.parametrize("most", [1, 2, 3, 4])
def test_copies_that_are_not_needed_hold_back_nothing_that_is_urgent(most: int) -> None:
    """`copies` was lowered from four. Then a host is lost, and another one drained."""
    hosts = machines(6)
    hosts[5] = hosts[5]._replace(state=GONE, ready=False)
    hosts[6] = hosts[6]._replace(state=DRAINING)
    on = {1: (1, 2, 3, 4), 2: (1, 2, 3, 6), 3: (1, 2, 3, 5), 4: (1, 2, 5)}
    groups = {group: GroupView(each, leader=1) for group, each in on.items()}
    made = plan(hosts, groups, Settings(copies=3), most=most)
    assert [*made.hosts] == [4, 3, 2, 1][:most]
    assert all(len(each) == 3 and max(each) < 5 for each in made.hosts.values())
    assert made.copies_left >= 4


def test_a_drain_that_only_drops_copies_is_as_urgent_as_any_and_needs_no_room() -> None:
    hosts = {number: host._replace(ready=False) for number, host in machines(4).items()}
    groups = {7: GroupView((1, 2, 3, 4), leader=1)}
    made = plan(hosts, groups, Settings(copies=3))
    assert (len(made.hosts[7]), made.mends) == (3, False)
    hosts[4] = hosts[4]._replace(state=DRAINING)
    made = plan(hosts, groups, Settings(copies=3))
    assert (made.hosts, made.mends) == ({7: (1, 2, 3)}, True)


def test_balance_brings_no_replica_back_to_where_it_keeps_stopping() -> None:
    hosts = machines(4)
    hosts[4] = hosts[4]._replace(unfit={*range(1, 12)})
    groups = {group: GroupView((1, 2, 3), leader=group % 3 + 1) for group in range(1, 13)}
    assert [*plan(hosts, groups, Settings()).hosts] == [12]


@pytest.mark.parametrize("state", [GONE, DRAINING])
def test_a_slow_host_takes_a_replica_only_if_no_other_can(state) -> None:
    hosts = machines(5)
    hosts[3] = hosts[3]._replace(state=state, ready=state is DRAINING)
    hosts[4] = hosts[4]._replace(slow=True, ready=False, burden=Burden.STRAINED, is_only_slow=True)
    groups = {7: GroupView((1, 2, 3), leader=1), 8: GroupView((1, 2, 5), leader=2)}
    assert plan(hosts, groups, Settings()).hosts == {7: (1, 2, 5)}
    hosts[5] = hosts[5]._replace(room=0)
    assert plan(hosts, groups, Settings()).hosts == {}, "that host is only busy"
    hosts[5] = hosts[5]._replace(ready=False)
    assert plan(hosts, groups, Settings()).hosts == {7: (1, 2, 4)}
