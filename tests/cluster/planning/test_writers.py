"""Leaders follow their writers: the decision, the plan, and a simulated database."""

from collections import Counter

import pytest
import trio

from multiraft.cluster.machine.standing import hand_over, leads
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.planning.layout import GroupView, HostView
from multiraft.cluster.planning.planner import plan
from multiraft.cluster.planning.writers import BACKOFF_S, IDLE_S, SoleHost, Writers, Writing
from tests.ranges.simulated_cluster import outcome_of, simulated


class Reports:
    def __init__(self):
        self.writers, self.now = Writers(), 0

    def follows(self, seconds, own=500, other=0, cpu=0.3, late_ms=1.0, placed=()):
        """Whether host 1 should lead group 7 after such reports."""
        for _ in range(int(seconds) // 5):
            self.now += 5
            self.writers.hear(2, Writing({7: other} if other else {}, 0.3, placed), 1.0, self.now)
            self.writers.hear(1, Writing({7: own} if own else {}, cpu, ()), late_ms, self.now)
        return self.writers.by_host({1, 2}, self.now) == {1: {7}}


@pytest.mark.parametrize("between", [{"other": 150}, {"cpu": 0.85}, {"late_ms": 5}, {"own": 20}])
def test_a_host_keeps_a_range_more_easily_than_it_gains_it(between):
    reports = Reports()
    assert not reports.follows(100, **between)
    assert not reports.follows(10), "a burst moves nothing"
    assert reports.follows(5)
    assert reports.follows(100, **between)


@pytest.mark.parametrize(
    ("seconds", "change"), [(IDLE_S, {"own": 0}), (10, {"other": 500}), (5, {"placed": [7]})]
)
def test_a_host_loses_a_range_that_it_no_longer_writes_alone(seconds, change):
    reports = Reports()
    assert reports.follows(15)
    assert not reports.follows(seconds, **change)


@pytest.mark.parametrize("overload", [{"cpu": 0.98}, {"late_ms": 20}])
def test_an_overloaded_host_gives_its_ranges_up_for_longer_each_time(overload):
    reports = Reports()
    for times in (1, 2, 4):
        assert reports.follows(15)
        assert reports.follows(5, **overload), "one report may be chance"
        assert not reports.follows(5, **overload)
        assert not reports.follows(times * BACKOFF_S)


def planned(leader=None, zones=(), first=None, **all_hosts):
    hosts = {n: HostView(f"z{n}", f"m{n}", **all_hosts) for n in (1, 2, 3)}
    hosts[1] = hosts[1]._replace(writes={*range(30)}, **first or {})
    groups = {g: GroupView((1, 2, 3), (g < 30 and leader) or g % 3 + 1, 100.0) for g in range(60)}
    return Counter(plan(hosts, groups, Settings(leader_zones=zones)).leaders.values())


def test_a_plan_follows_the_writer_and_balance_does_not_undo_it():
    assert planned() == {1: 20}
    assert not planned(leader=1)


def test_a_plan_does_not_follow_against_the_operator_or_to_an_unhealthy_host():
    assert not planned(balances_leaders=False)
    assert not planned(zones=("z2", "z3"))[1]
    assert not planned(first={"ready": False})
    assert not planned(first={"parted": {3}})[1]


@pytest.mark.slow
@simulated
async def test_leaders_go_to_the_writer_except_one_placed_by_hand_and_return_later(fleet, monkeypatch):
    async def write(seconds):
        with trio.move_on_after(seconds):
            while True:
                for key in keys:
                    await writer.server.put(key, b"")
                await trio.sleep(0.3)

    monkeypatch.setattr("multiraft.cluster.planning.writers.HOST_RATE_MIN", 5)
    keys = [b"a", b"b", b"c", b"d"]
    _, writer, other = hosts = await fleet.start(3, tuple(keys[1:]))
    await writer.node.configure(copies=3, paused=False)
    await trio.sleep(40)
    groups = [writer.node.host.groups[writer.node.router.ranges.find(key).group] for key in keys]
    await write(30)
    assert all(map(leads, groups))
    await groups[0].transfer_leadership(other.node.host.groups[groups[0].id].member_id)
    for host in hosts:  # a plan from before the transfer
        await outcome_of(hand_over(host.node.host.groups[groups[0].id], groups[0].member_id, yields=True))
    await write(30)
    assert [*map(leads, groups)] == [False, True, True, True]
    await trio.sleep(IDLE_S + 20)
    assert sum(map(leads, groups)) <= 2


def test_a_sole_host_keeps_its_clients_until_others_come_or_it_is_overloaded():
    def keeps(seconds, own=1000, others=0, cpu=0.5):
        nonlocal now
        for _ in range(int(2 * seconds)):
            host.hear(own, others, cpu, now := now + 0.5)
        return host.keeps_clients

    host, now = SoleHost(), 0
    assert [keeps(5, own=10), keeps(5, cpu=0.9), keeps(1), keeps(1)] == [False, False, False, True]
    assert [keeps(5, own=0), keeps(0.5, others=300), keeps(2)] == [True, False, True]
    assert [keeps(2, cpu=1), keeps(2, cpu=1), keeps(50), keeps(15)] == [True, False, False, True]
    assert not all(keeps(0.5) for _ in range(130))  # two hosts that keep their clients find out
