"""A member is deleted while its host's disk or workers are held up."""

from types import SimpleNamespace

import pytest

from multiraft.engine.groups.members import Step, Verb
from tests.sim.members import Unheard
from tests.sim.stage import Stage


def remove(stage, leader, host):
    group = stage.group(host)
    stage.change(leader, Step(Verb.REMOVE, group.member_id))
    stage.until(lambda: group.removed is not None)
    stage.cluster.invariants.forget(host, 1)
    host.registry.remove_group(1, Unheard())


def test_a_removal_is_durable_before_the_members_state_is_discarded(monkeypatch):
    stage = Stage(durable="lazy", blocking=True)
    a, b, _ = stage.cast()
    stage.write(a)
    discarded = []
    monkeypatch.setattr(b.machines[1], "discard", lambda: discarded.append(stage.world.now))
    monkeypatch.setattr(b._executors[0]._owner, "work_delay", lambda: 0.001)  # only the log is stuck
    b.disk_stuck_until = stage.world.now + 5
    remove(stage, a, b)
    assert stage.world.now < b.disk_stuck_until
    stage.until(lambda: bool(discarded))
    assert discarded[0] >= b.disk_stuck_until


@pytest.mark.parametrize("stuck_s", [0, 3])
def test_a_snapshot_that_outlasts_its_group_leaves_nothing(stuck_s):
    stage = Stage()
    a, b, _ = stage.cast()
    stage.write(a)
    b.work_stuck_until = stage.world.now + stuck_s
    b.scheduler.want_snapshot(stage.group(b), waiter := Unheard())
    remove(stage, a, b)
    assert (waiter in b.scheduler.pending_calls) == bool(stuck_s)
    stage.cluster._look_for_leftovers(stage.world.now + 10)


def test_a_binding_that_outlasts_its_group_leaves_nothing():
    stage = Stage()
    a, b, c = stage.cast()
    b.disk_stuck_until = stage.world.now + 3
    b.scheduler._bindings._bind(
        SimpleNamespace(host_id=c.scheduler._routes._host_id), stage.group(b), stage.group(c).member_id
    )
    remove(stage, a, b)
    assert b.scheduler._bindings._under_way
    stage.cluster._look_for_leftovers(stage.world.now + 10)
