"""What waits while a received snapshot replaces a group's state."""

import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.meta import GroupMeta
from multiraft.errors import GroupFailed, OutcomeUnknown
from multiraft.messages import MessageType
from tests.host.machines import BlockingJournal
from tests.host.test_recovery import follow
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.test_apply_paths import forwarded, send


@pytest.mark.parametrize("stops", [False, True])
def test_a_query_is_not_queued_behind_a_restore_in_the_worker(stops):
    """The group may stop there before the host's thread knows."""
    host = BenchHost(machines=lambda _: BlockingJournal())
    group = follow(host, b"a", commit=2)
    host.receive_snapshot(group, 9)
    host.passes()
    host.writer.sync()
    host.passes()
    assert group.restoring
    host.scheduler.run_query(group, "all", answer := Answer())
    host.passes()
    host.apply_executor.run()
    if stops:
        host.scheduler.stop_group(group, GroupFailed("injected"))
    host.settle()
    assert (answer.value, isinstance(answer.error, GroupFailed)) == (None if stops else [b"x"], stops)


def test_a_forwarded_proposal_that_a_snapshot_may_hold_is_unknown():
    host = BenchHost()
    group = follow(host, b"a")
    (answer,) = host.propose(group, b"b")
    host.settle()
    assert forwarded(host)
    host.receive_snapshot(group, 9)
    host.settle()
    assert isinstance(answer.error, OutcomeUnknown)


def test_a_snapshot_inside_a_joint_change_does_not_complete_it():
    host = BenchHost()
    group = follow(host, b"a")
    answer = host.change(group, Change((Step(Verb.DEMOTE, 3), Step(Verb.ADD, 4, "h4:1"))))
    send(host, group, *forwarded(host))
    joint = group.raft.conf_state()
    assert joint.voters_outgoing
    host.receive_snapshot(group, 9, group.membership, joint)
    host.settle()
    assert (group.applied, answer.told) == (9, False)
    host.receive_snapshot(group, 19, group.membership)
    host.settle()
    assert (answer.told, answer.error) == (True, None)


def test_a_transfer_that_outlives_its_group_is_not_installed_in_another_generation():
    host = BenchHost()
    announce = host.transfer_snapshot(follow(host, b"a"), 9)
    host.registry.remove_group(7, Answer())
    host.settle()
    host.registry.create_groups({7: (None, GroupMeta(1, generation=5))}, Answer())
    host.settle()
    announce()
    host.settle()
    group = host.scheduler.groups[7]
    assert (group.failed, group.raft.last_index) == (None, 0)


@pytest.mark.parametrize("queued", [[[b"b"]], [[b"b"], Change((Step(Verb.DEMOTE, 3),)), [b"c"]]])
def test_entries_that_wait_for_the_worker_are_applied_before_the_restore(queued):
    host = BenchHost(machines=lambda _: BlockingJournal())
    group, other = follow(host, b"a", commit=2), host.create(8, hosts=3)
    members = group.membership
    for each, items in ((other, [[b"a"]]), (group, queued)):
        send(host, each, *items, commits=False)
    for each in (other, group):
        host.hear(each, 2, MessageType.HEARTBEAT, term=2, commit=each.raft.last_index)
        host.passes()
    host.receive_snapshot(group, 9, members)
    host.passes()
    host.writer.sync()
    host.passes()
    assert (bool(group.apply_queue), group.applying, group.restoring) == (True, False, False)
    host.settle()
    assert (group.machine.entries, group.applied, group.membership) == ([(9, b"x")], 9, members)
