"""A member is deleted while its host's disk or workers are held up."""

from types import SimpleNamespace

import pytest

from multiraft.engine.groups.members import Step, Verb
from multiraft.messages import Lane, Removal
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


def test_a_blank_member_that_is_told_of_its_removal_stops_introducing_itself():
    """Such as the founder of a new range that was removed while its host was away."""
    stage = Stage(change_every_s=1.0, spare_hosts=1)
    leader, _, _ = stage.cast()
    spare = stage.hosts[-1]
    member = stage.make(spare)
    group = stage.group(spare)
    spare.scheduler.joining.introduce(group, stage.group(leader))
    since = stage.world.trace.count
    stage.until(lambda: stage.world.trace.count > since and stage.said("1:heartbeat_resp", since) > 0)
    spare.scheduler.receive(leader.hello, Lane.BULK, [(1, group.generation, Removal(member))])
    stage.run(stage.election_s)
    assert group.removed is not None
    since = stage.world.trace.count
    stage.run(stage.election_s)
    assert stage.said("1:heartbeat_resp", since) == 0
