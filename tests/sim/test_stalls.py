"""Leadership leaves a host whose storage hangs, and only such a host."""

import attrs
import pytest

from multiraft.engine.groups.guard import Call
from tests.sim.cluster import Cluster
from tests.sim.plan import draw_plan
from tests.sim.stage import Stage


def hang(stage, host, seconds, what="disk_stuck_until"):
    setattr(host, what, stage.world.now + seconds)
    stage.cluster.clients.propose(host, 1)


@pytest.mark.parametrize("lease", [False, True])
@pytest.mark.parametrize("what", ["disk_stuck_until", "work_stuck_until"])
def test_leadership_leaves_within_five_seconds_and_stays_away(what, lease):
    stage = Stage(groups=6, blocking=True, lease=lease)
    leader, other, _ = stage.cast()
    hang(stage, leader, 40, what)
    stage.until(lambda: sum(len(h.scheduler.leading) for h in stage.hosts if h is not leader) == 6, 5)
    assert "stalled" in leader.scheduler.stalled
    assert list(other.scheduler.stalled_peers) == [leader.address]
    term = stage.term()
    for _ in range(6):
        stage.write(other, within_s=0.5)
        stage.run(5)
    assert stage.term() == term
    stage.until(lambda: not leader.scheduler.stalled and not other.scheduler.stalled_peers, 15)
    stage.write(leader)


def work(stage, host, hook, seconds):
    """Its machines' thread is in a call of group 1. The simulated one would only begin that later."""
    scheduler, call = host.scheduler, Call(1, hook)
    host.work_stuck_until = stage.world.now + seconds
    scheduler.apply_executor.submit(lambda: None, lambda *_: None)
    scheduler.guard.running[call] = None
    stage.world.after(seconds, lambda: scheduler.guard.running.pop(call))


def stalls(stage, seconds):
    return stage.world.run_until(
        stage.world.now + seconds, lambda: any(each.scheduler.stalled for each in stage.hosts)
    )


@pytest.mark.parametrize("elsewhere_s", [20, 95])
def test_entries_that_take_long_on_all_replicas_are_no_stall(elsewhere_s):
    stage = Stage(blocking=True)
    leader, *others = stage.cast()
    work(stage, leader, "apply", 95)
    for other in others:
        work(stage, other, "apply", elsewhere_s)
    stage.cluster.clients.propose(leader, 1)
    assert not stalls(stage, 100)


@pytest.mark.parametrize(("hook", "elsewhere_s"), [("apply", 0.01), ("apply", 0.45), ("sync", 0.01)])
def test_a_machine_that_hangs_on_one_host_is_a_stall(hook, elsewhere_s):
    stage = Stage(blocking=True)
    leader, *others = stage.cast()
    for other in others:
        work(stage, other, "apply", elsewhere_s)
    stage.cluster.clients.propose(leader, 1)
    leader.work_stuck_until = stage.world.now + 40
    stage.run(0.1)
    work(stage, leader, hook, 40)
    assert stalls(stage, 3.2)
    stage.until(lambda: not stage.leads(leader), 2)
    stage.until(lambda: not leader.scheduler.stalled and not leader.scheduler.stalls.hung.groups, 45)


def test_a_long_query_is_no_stall_and_other_hosts_lead_meanwhile():
    stage = Stage(groups=6, blocking=True)
    leader, _, _ = stage.cast()
    stage.run(40)
    work(stage, leader, "query", 60)
    assert not stalls(stage, 6)
    assert not leader.scheduler.leading
    assert not stalls(stage, 60)


@pytest.mark.parametrize("after_s", [0, 20])
def test_a_disk_that_hangs_is_noticed_although_only_a_query_waits_for_it(after_s):
    stage = Stage(blocking=True)
    leader, _, _ = stage.cast()
    stage.run(2)
    work(stage, leader, "query", 60)
    assert not stalls(stage, after_s)
    leader.disk_stuck_until = stage.world.now + 30
    assert stalls(stage, 3.8), "the timeout, the wait for a probe of the disk, and the ticks around them"
    assert "check this host's disk" in leader.scheduler.stalled


def test_slow_writes_are_no_stall():
    stage = Stage()
    leader, _, _ = stage.cast()
    for _ in range(10):
        hang(stage, leader, 2)
        assert not stage.world.run_until(stage.world.now + 1.9, lambda: bool(leader.scheduler.stalled))


def test_time_without_cpu_does_not_count():
    stage = Stage()
    leader, _, _ = stage.cast()
    hang(stage, leader, 6)
    stage.run(0.3)
    leader.pause(5)
    assert not stage.world.run_until(stage.world.now + 10, lambda: bool(leader.scheduler.stalled))


def test_a_leader_that_cannot_be_replaced_keeps_leading():
    stage = Stage()
    leader, other, _ = stage.cast()
    term = stage.term()
    other.stop(power_lost=False)
    hang(stage, leader, 20)
    stage.run(15)
    assert leader.scheduler.stalled
    assert stage.leads(leader)
    assert stage.term() == term


@pytest.mark.parametrize("seed", range(4))
def test_invariants_hold_while_storage_hangs(seed):
    plan = attrs.evolve(draw_plan(seed), faults=("hang", "kill", "break"))
    Cluster(plan).run()  # raises Violation
