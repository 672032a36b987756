"""Thousands of groups: what one costs, and how all of them get leaders at once."""

from __future__ import annotations

import gc
import tracemalloc
from itertools import pairwise

import pytest

from multiraft.compiled import COMPILED
from multiraft.engine.groups.members import predefined
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.liveness.elections import PLACES
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.scheduler.requests import LOOKED_AT_MIN
from multiraft.errors import NoLeader
from multiraft.types import Member
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.many import Hosts

GROUP_BYTES_MAX = 5000 if COMPILED else 5300
"""Python's memory for a group at rest on one host, state machine left out. Measured on CPython 3.11: 4,970
compiled, and 5,040 as pure Python, whose objects have another layout."""


@pytest.mark.slow
def test_a_group_at_rest_costs_little_memory() -> None:
    """The bound is a little above what was measured: it is there to notice what grows."""
    hosts = Hosts()
    hosts.create(range(1, 11))
    hosts.until_led(10, 10)
    groups = 600
    gc.collect()
    tracemalloc.start()
    try:
        hosts.create(range(1000, 1000 + groups))
        hosts.until_led(10 + groups, 10)
        for _ in range(20):
            hosts.turn(0.1)
        gc.collect()
        # The disks are memory here, too, and no memory of the hosts'.
        counted = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.Filter(False, "*/storage/memory.py")]
        )
    finally:
        tracemalloc.stop()
    used = sum(trace.size for trace in counted.statistics("filename"))
    assert used / groups / 3 < GROUP_BYTES_MAX


def test_groups_with_equal_settings_and_members_share_them() -> None:
    hosts = Hosts()
    hosts.create([1, 2])
    hosts.until_led(2, 10)
    one, other = hosts.schedulers[0].groups.values()
    assert one.membership is other.membership
    assert one.raft.config is other.raft.config
    assert one.raft.tracker.config is other.raft.tracker.config
    assert one.limits is other.limits


@pytest.mark.slow
def test_many_new_groups_get_leaders_at_once_and_evenly() -> None:
    hosts = Hosts()
    groups = 3 * PLACES * 2
    hosts.create(range(1, groups + 1))
    hosts.until_led(groups, 2)
    assert hosts.leaders() == [2 * PLACES] * 3


def test_callers_that_wait_in_many_groups_are_looked_at_by_and_by() -> None:
    """Looking at all of them each tick, a host with ten thousand is always behind, and elects nobody."""
    host = BenchHost(leader_wait_s=1.0)
    members = predefined([Member(number, f"h{number}:1") for number in (1, 2, 3)])
    groups = 4 * LOOKED_AT_MIN
    host.registry.create_groups({group: (members, GroupMeta(1)) for group in range(1, groups + 1)}, Answer())
    host.settle()
    answers = [host.propose(group, b"x")[0] for group in host.scheduler.groups.values()]
    told = [0]
    while told[-1] < groups:
        assert len(told) < 3 * host.config.election_ticks
        host.tick()
        told.append(sum(answer.told for answer in answers))
    assert {type(answer.error) for answer in answers} == {NoLeader}
    assert max(later - before for before, later in pairwise(told)) == LOOKED_AT_MIN


def test_leaders_are_spread_evenly_though_the_links_come_up_late() -> None:
    """Nobody's first request for votes gets through: all are asked again when the links are there."""
    hosts = Hosts(connect_s=0.3)
    hosts.create(range(1, 31))
    hosts.until_led(30, 0.5)
    assert hosts.leaders() == [10, 10, 10]
    assert {group.raft.term for group in hosts.groups()} == {2}


def test_leaders_are_spread_evenly_after_a_cold_start() -> None:
    """The members take turns, so nobody competes: each group has its leader after one election."""
    hosts = Hosts()
    groups = 90
    hosts.create(range(1, groups + 1))
    hosts.until_led(groups, 10)
    hosts.restart()
    hosts.until_led(groups, 3)
    assert hosts.leaders() == [30, 30, 30]
    assert {group.raft.term for group in hosts.groups()} == {3}


def test_a_request_that_came_before_the_group_is_answered_when_it_is_made() -> None:
    hosts = Hosts()
    hosts.create([1])
    hosts.until_led(1, 10)  # so that all links are there
    hosts.create([3], host=1)  # whose turn it is to stand
    hosts.turn()
    assert hosts.schedulers[0].groups[3].raft.role is RaftRole.PRE_CANDIDATE
    hosts.create([3], host=2)
    hosts.turn()
    assert hosts.leaders() == [1, 1, 0]


def test_only_so_many_groups_of_a_host_stand_at_once() -> None:
    """And the rest get their turn, though those before them can never win."""
    hosts = Hosts()
    groups = PLACES + 50
    hosts.create(range(3, 3 * groups + 1, 3), host=1)
    standing: set[int] = set()
    for _ in range(60):
        hosts.turn(0.1)
        now = {g.id for g in hosts.groups() if g.raft.role is RaftRole.PRE_CANDIDATE}
        standing |= now
    assert len(standing) == groups
    elections = hosts.schedulers[0].elections
    assert len(elections._standing) <= PLACES


@pytest.mark.slow
def test_groups_that_wait_in_line_to_stand_cost_no_ticks() -> None:
    """They may be thousands, for many election timeouts."""
    hosts = Hosts()
    groups = 3 * PLACES
    hosts.create(range(3, 3 * groups + 1, 3), host=1)
    hosts.turn(0.1)
    awake = hosts.schedulers[0].awake
    seen: list[int] = []
    for _ in range(30):
        hosts.turn(0.1)
        seen.append(len(awake))
        assert any(group.raft.role is RaftRole.PRE_CANDIDATE for group in hosts.groups())
    assert sum(seen) / len(seen) < PLACES / 4


@pytest.mark.slow
def test_groups_of_a_lost_host_are_stood_for_by_one_member_each() -> None:
    """Those left divide them, so that hardly any two meet at the same one and split its votes."""
    hosts = Hosts()
    groups = 600
    hosts.create(range(1, groups + 1))
    hosts.until_led(groups, 3)
    for _ in range(10):
        hosts.turn(0.1)
    del hosts.schedulers[0]
    for _ in range(25):
        hosts.turn(0.1)
    assert sum(hosts.leaders()) >= groups - 10
    assert sum(group.raft.term > 3 for group in hosts.groups()) <= 20
