"""Preferred zones, pinned leaders and refused merges: in the planner, and on simulated clusters."""

from collections import Counter

import attrs
import cbor2
import pytest
import trio

from multiraft import ConfigError, StateMachine
from multiraft.cluster.machine.machines import guarded, machines_of
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import HostState, Table
from multiraft.cluster.planning.placement import choose_hosts
from multiraft.testing.simulator.database import DatabaseProcess
from multiraft.testing.simulator.node import NodeProcess
from multiraft.types import DIRECTORY
from tests.cluster.planning.paper import machines, settled
from tests.ranges.simulated_cluster import simulated

BOUNDARIES = tuple(b"%02d" % number for number in range(1, 12))


@pytest.mark.parametrize("zones", ["east", None, [1], [""], {"a": 1}, ["a" * 256], [*map(str, range(65))]])
def test_wrong_zones_are_refused(zones):
    with pytest.raises(ConfigError, match="leader_zones"):
        Settings(leader_zones=zones)


def test_only_a_table_with_zones_needs_the_new_format():
    table = Table()
    for zones, number in ((["a", "b"], 5), ([], 1)):
        table.configure({"leader_zones": zones})
        assert cbor2.loads(table.encode())[0] == number
        assert Table.decode(table.encode()).settings.leader_zones == tuple(zones)


@pytest.mark.slow
@pytest.mark.parametrize(("zones", "copies"), [(3, 3), (5, 3), (3, 5), (3, 1)])
@pytest.mark.parametrize("load", [0.0, 50.0])
def test_leaders_settle_in_the_zones_and_a_drain_keeps_them_there(zones, copies, load):
    paper = settled(machines(zones, 2), 120, Settings(copies=copies))
    paper.load = dict.fromkeys(paper.load, load)
    paper.settings = attrs.evolve(paper.settings, leader_zones=["zone0", "zone1"])
    near = [group for group, hosts in paper.members.items() if min(hosts) <= 4]
    paper.settle()
    assert {paper.leader[group] for group in near} == {1, 2, 3, 4}
    led = Counter(host for host in paper.leader.values() if host <= 4)
    assert max(led.values()) <= 1.3 * min(led.values())
    paper.change(1, state=HostState.DRAINING)
    paper.settle()
    assert {paper.leader[group] for group in near} == {2, 3, 4}


def test_a_new_range_gets_one_replica_in_the_zones():
    table, pending = Table(), Counter()
    for number in range(1, 6):
        table.register(number, f"h{number}:1", f"z{number}", f"m{number}")
    table.configure({"leader_zones": ["z4", "z5"]})
    for _ in range(30):
        hosts = choose_hosts(table, 3, set(), pending)
        pending[tuple(hosts)] += 1
        assert hosts[0] in (4, 5)
    carried = [sum(n for hosts, n in pending.items() if number in hosts) for number in table.hosts]
    assert carried == pytest.approx([18] * 5, abs=1)
    assert sorted(choose_hosts(table, 3, {4, 5}, {})) == [1, 2, 3]


@pytest.mark.parametrize("trouble", [{"slow": True}, {"state": HostState.DRAINING}, {"parted": {3}}])
def test_health_comes_before_the_zone(trouble):
    paper = settled(machines(3), 12, Settings(leader_zones=["zone0"]))
    assert {*paper.leader.values()} == {1}
    paper.change(1, **trouble)
    paper.settle()
    assert 1 not in paper.leader.values()


class Zoned(DatabaseProcess):
    balances = True

    def start(self):
        self.config = attrs.evolve(self.config, balance_leaders=self.balances)
        super().start()

    def _running(self, host, config):
        return super()._running(host, attrs.evolve(config, zone=f"z{self.number}"))


def led(host):
    return [group for group in host.node.host.leading if group.id != DIRECTORY]


@pytest.mark.slow
@simulated
async def test_leaders_return_to_their_zone_and_no_restart_takes_them_away(fleet):
    far, near, other = await fleet.start(3, BOUNDARIES, Zoned)
    await far.node.configure(copies=3, paused=False, leader_zones=["z2", "typo"])
    await trio.sleep(60)
    assert len(near.node.host.leading) == 13
    assert "leader_zones names 'typo', but no host in that zone is up" in far.node.status().warnings
    near.stop(power_lost=False)
    await trio.sleep(20)
    assert len(led(far) + led(other)) == 12
    near.restart()
    await trio.sleep(30)
    far.stop(power_lost=False)
    far.restart()
    await trio.sleep(15)
    for key in (b"a", b"b", b"c"):  # their leaders were not placed, so they would give way
        await near.node.split(key)
    for _ in range(100):
        await trio.sleep(0.2)
        assert not led(far) + led(other)
    await far.node.configure(leader_zones=[])
    await trio.sleep(30)
    assert min(len(led(each)) for each in fleet.hosts) >= 4


@pytest.mark.slow
@simulated
async def test_without_balance_leaders_they_stay_where_they_are_put(fleet):
    first, second, _ = await fleet.start(3, BOUNDARIES, Zoned, balances=False)
    await first.node.configure(copies=3, paused=False)
    await trio.sleep(60)
    for group in second.node.host.groups.values():
        await group.transfer_leadership(group.member_id)
    await trio.sleep(60)
    assert len(led(second)) == 12
    await first.node.mark(2, HostState.DRAINING)
    await trio.sleep(30)
    assert not led(second)


@simulated
@pytest.mark.slow
async def test_every_host_is_degraded_until_the_ranges_have_their_replicas(fleet):
    hosts = await fleet.start(3)
    for changes, expected in (({"copies": 5}, (1, "degraded")), ({"paused": False}, (0, "healthy"))):
        await hosts[0].node.configure(**changes)
        await trio.sleep(60)
        for host in hosts:
            health = await host.node.host._health.look()
            assert (health.incomplete_ranges, health.verdict) == expected


class Tenant(StateMachine):
    def __init__(self, dropped):
        self.dropped = dropped

    def apply(self, entries):
        return [None] * len(entries)

    def snapshot(self):
        return [b"."]

    def restore(self, chunks):
        list(chunks)

    def check_merge(self, right):
        if right.key_range.start not in self.dropped:
            raise ValueError("a live tenant")

    def merge(self, entry, right):
        pass


class Tenants(NodeProcess):
    def _factory(self):
        return machines_of(lambda _: Tenant(self.dropped), guarded)


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 3])
@simulated
@pytest.mark.release
async def test_refused_merges_keep_the_balance_and_others_still_happen(fleet, copies):
    def places():
        return [each.hosts for each in first.node.status().groups]

    dropped = set()
    first, *_ = await fleet.start(4, BOUNDARIES, Tenants, dropped=dropped)
    await first.node.configure(copies=copies, paused=False)
    await trio.sleep(60)
    before = places()
    await first.node.configure(merge_after_s=3)
    if copies == 1:  # no host has both neighbours, so they must meet once
        await trio.sleep(120)
        before = places()
    await trio.sleep(40)
    assert places() == before
    assert [sum(number in each for each in before) for number in range(1, 5)] == [3 * copies] * 4
    if copies == 3:
        dropped.update((b"03", b"08"))
        await trio.sleep(60)
        assert len(places()) == 10
