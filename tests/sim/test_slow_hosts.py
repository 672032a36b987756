"""Leadership leaves hosts that are much slower than the others, and returns when they have recovered."""

from __future__ import annotations

import attrs
import pytest

from multiraft.engine.liveness import readings, slowness
from multiraft.testing.simulator.world import Violation
from tests.sim.cluster import Cluster
from tests.sim.mutants import replaced
from tests.sim.plan import draw_plan
from tests.sim.stage import Stage

pytestmark = pytest.mark.slow


class Load(Stage):
    """Each host leads two groups. Those that are not `idle` get a write now and then."""

    def __init__(self, hosts=3, **changes):
        super().__init__(hosts=hosts, groups=2 * hosts, **changes)
        self.until(self.at_rest)
        self.until(lambda: self.leading() == [2] * hosts)
        self.stuttering, self.stutter_s, self.turn = [], 0.3, 0
        self.world.after(0.0, self._write)

    def _write(self):
        self.turn += 1
        group = 1 + self.turn % len(self.cluster.group_ids)
        for host in self.hosts:
            if host.serves and self.leads(host, group):
                self.cluster.clients.propose(host, group)
        for host in self.stuttering:
            host.pause(self.stutter_s)
        self.world.after(0.4, self._write)

    def set_syncs(self, seconds, *hosts):
        for host in hosts:
            host.disk_factor = seconds / self.cluster.plan.sync_s

    def leading(self):
        return [len(host.scheduler.leading) for host in self.hosts]

    def terms(self):
        return [self.group(self.hosts[-1], group).raft.term for group in self.cluster.group_ids]

    def stays(self, seconds):
        before = self.terms()
        self.run(seconds)
        if self.terms() != before:
            raise Violation(f"leaders moved: terms {before} became {self.terms()}")

    def is_quick(self):
        """Every group commits within 50 ms."""
        for group in self.cluster.group_ids:
            raft = next(self.group(host, group).raft for host in self.hosts if self.leads(host, group))
            self.cluster.clients.propose(next(host for host in self.hosts if self.leads(host, group)), group)
            wanted = raft.last_index + 1
            self.until(lambda raft=raft, wanted=wanted: raft.log.applied >= wanted, 0.05)

    def reported(self, host):
        return host.scheduler.slowness.slow_hosts(host.address)


def leave_and_return(hosts=3, slow=1, sync_s=0.3):
    stage = Load(hosts)
    stage.set_syncs(sync_s, *stage.hosts[:slow])
    stage.until(lambda: stage.leading()[:slow] == [0] * slow and sum(stage.leading()) == 2 * hosts, 30)
    stage.stays(35)
    stage.is_quick()
    reported = stage.reported(stage.hosts[-1])
    assert [*reported] == [host.address for host in stage.hosts[:slow]]
    assert all(text.startswith("its disk is slow: a sync takes") for text in reported.values())
    stage.set_syncs(0.001, *stage.hosts)
    stage.stays(20)
    assert not any(map(stage.reported, stage.hosts))
    stage.until(lambda: stage.leading() == [2] * hosts, 30)
    stage.stays(10)
    return stage


@pytest.mark.parametrize(("hosts", "slow", "sync_s"), [(3, 1, 0.05), (3, 1, 1.7), (5, 2, 0.3)])
def test_leaders_leave_slow_disks_and_return(hosts, slow, sync_s):
    leave_and_return(hosts, slow, sync_s)


def test_a_host_that_relapses_waits_twice_as_long():
    stage = leave_and_return()
    stage.set_syncs(0.3, stage.hosts[0])
    stage.until(lambda: stage.leading()[0] == 0 and sum(stage.leading()) == 6, 15)
    stage.set_syncs(0.001, stage.hosts[0])
    stage.stays(55)
    stage.until(lambda: stage.leading() == [2, 2, 2], 30)


def test_busy_peers_get_a_recovered_host_back_at_once_but_not_after_a_relapse():
    stage = Load()
    stage.stuttering, stage.stutter_s = stage.hosts[1:], 0.15
    for is_relapse in (False, True):
        stage.set_syncs(0.5, stage.hosts[0])
        stage.until(lambda: stage.leading() == [0, 3, 3], 15)
        stage.stays(5)
        stage.set_syncs(0.001, stage.hosts[0])
        if not is_relapse:
            stage.until(lambda: stage.leading() == [2, 2, 2], 4)
    stage.stays(30)


def test_a_backlog_is_no_slow_cpu_where_all_hosts_are_throttled():
    own, peer = readings.Reading(0.001, 0.15, 0.25, 12), readings.Reading(0.001, 0.01, 0.24, 12)
    assert not readings.is_faster(peer, own)
    assert not readings.is_faster(peer._replace(late_s=0.001, cpu=0.15), own)
    assert readings.is_faster(peer._replace(cpu=0.9), own)


@pytest.mark.parametrize(("hosts", "slow"), [(3, 3), (3, 2), (5, 3)])
def test_nothing_moves_without_a_faster_quorum(hosts, slow):
    stage = Load(hosts)
    stage.set_syncs(0.3, *stage.hosts[:slow])
    stage.stays(20)
    assert len(stage.reported(stage.hosts[-1])) == slow
    stage.set_syncs(0.001, *stage.hosts)
    stage.stays(10)
    stage.is_quick()


def test_leaders_do_not_return_to_a_slow_disk_when_the_others_become_as_slow():
    stage = Load()
    stage.set_syncs(0.3, stage.hosts[0])
    stage.until(lambda: stage.leading()[0] == 0 and sum(stage.leading()) == 6, 15)
    stage.run(1)
    stage.set_syncs(0.3, *stage.hosts)
    stage.stays(50)


def test_a_short_episode_moves_nothing():
    stage = Load()
    for _ in range(3):
        stage.set_syncs(0.3, stage.hosts[0])
        stage.stays(3)
        stage.set_syncs(0.001, stage.hosts[0])
        stage.stays(3)


def test_leaders_leave_a_host_that_gets_no_cpu():
    stage = Load()
    stage.stuttering = stage.hosts[:1]
    stage.until(lambda: stage.leading()[0] == 0 and sum(stage.leading()) == 6, 15)
    stage.stays(10)
    assert stage.reported(stage.hosts[1])[stage.hosts[0].address].startswith("its CPU is slow")


def limit(stage, hosts, cores, seconds):
    """These hosts find themselves paused for half of the time. The others use twice as much."""
    for host in stage.hosts:
        host.cpu_use = cores if host in hosts else 2 * cores
    for _ in range(10 * seconds):
        for host in hosts:
            host.scheduler.slowness.pauses.woken(0.01, 0.06, 0.0)
        stage.run(0.1)


@pytest.mark.parametrize("cores", [0.1, 0.45])
def test_leaders_leave_a_host_under_a_cpu_limit_and_the_limit_is_named_until_they_return(cores):
    stage = Load()
    limit(stage, stage.hosts[:1], cores, 12)
    assert stage.leading() == [0, 3, 3]
    stage.stays(20)
    assert f"CPU limit of {cores:.2f} cores" in stage.reported(stage.hosts[1])[stage.hosts[0].address]
    stage.until(lambda: stage.leading() == [2, 2, 2], 30)
    stage.run(5)
    assert not any(map(stage.reported, stage.hosts))


def test_a_limit_that_the_others_may_have_too_is_named_and_moves_nothing():
    stage = Load()
    before, stage.hosts[0].cpu_use = stage.terms(), 0.9
    for _ in range(120):
        stage.hosts[0].scheduler.slowness.pauses.woken(0.01, 0.06, 0.0)
        stage.run(0.1)
    assert "CPU limit of 0.90 cores" in stage.reported(stage.hosts[1])[stage.hosts[0].address]
    assert stage.terms() == before


@pytest.mark.parametrize("limited", [2, 3])
def test_a_cpu_limit_of_most_hosts_moves_nothing(limited):
    stage = Load()
    before = stage.terms()
    limit(stage, stage.hosts[:limited], 0.1, 20)
    assert stage.terms() == before


@pytest.mark.parametrize(("own", "others"), [(0.9, 0.6), (0.1, 0.02)], ids=["computes", "blocks"])
def test_a_host_that_is_late_from_its_own_work_keeps_its_leaders(own, others):
    stage = Load()
    for host in stage.hosts:
        host.cpu_use = own if host is stage.hosts[0] else others
    stage.run(6)
    stage.stuttering = stage.hosts[:1]
    stage.stays(20)
    assert not stage.reported(stage.hosts[0])


def test_a_pinned_leader_stays():
    stage = Load()
    host = stage.hosts[0]
    pinned = next(iter(host.scheduler.leading))
    host.scheduler.pin(pinned)
    stage.set_syncs(0.3, host)
    stage.until(lambda: stage.leading()[0] == 1, 15)
    stage.run(1)
    stage.stays(10)
    assert [*host.scheduler.leading] == [pinned]


@pytest.mark.parametrize("setting", ["balance_leaders", "forward_proposals"])
def test_nothing_moves_with_balancing_off(setting):
    stage = Load()
    host = stage.hosts[0]
    object.__setattr__(host.scheduler.config, setting, False)
    stage.set_syncs(0.3, host)
    stage.stays(15)
    assert host.scheduler.slow


def test_hosts_of_an_earlier_release_do_not_count_as_faster():
    stage = Load()
    for host in stage.hosts[1:]:
        del host.scheduler.questions.hears[slowness.ASK]
    stage.set_syncs(0.3, stage.hosts[0])
    stage.stays(15)
    assert [*stage.reported(stage.hosts[0])] == [stage.hosts[0].address]


@pytest.mark.parametrize("seed", range(3))
def test_invariants_hold_and_service_returns_with_a_slow_host_among_other_faults(seed, caplog):
    plan = attrs.evolve(draw_plan(seed), faults=("break", "transfer"), hosts=3, sync_s=0.002, fault_s=20.0)
    cluster = Cluster(attrs.evolve(plan, change_every_s=0.0))  # or the slow host may lose its groups
    cluster.hosts[0].disk_factor = 50
    cluster.run()  # raises Violation
    assert "much slower than its peers" in caplog.text


def test_busy_hosts_are_not_slow_beside_idle_or_empty_ones():
    busy, quick = readings.Reading(0.3, 0.0, 0.5, 100), readings.Reading(0.001, 0.0, 0.5, 100)
    assert readings.is_outlier(busy, [quick] * 3 + [busy] * 2)
    assert not readings.is_outlier(busy, [quick._replace(groups=1)] * 3 + [busy] * 2)
    assert not readings.is_outlier(busy, [quick._replace(sync_s=-1.0)] * 3 + [busy] * 2)


@pytest.mark.parametrize(
    ("owner", "name", "bug", "scene"),
    [
        (
            readings,
            "is_faster",
            lambda _, own: own.sync_s > 0.1,
            lambda: test_nothing_moves_without_a_faster_quorum(3, 3),
        ),
        (slowness, "HOLD_S", 0.0, leave_and_return),
    ],
    ids=["peers_are_not_compared", "leaders_return_at_once"],
)
@pytest.mark.mutants
def test_planted_bugs_are_caught(owner, name, bug, scene):
    with replaced(owner, name, bug), pytest.raises(Violation):
        scene()
