"""Leadership leaves a host whose storage hangs, and only such a host."""

import attrs
import pytest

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
