"""Scenes in which members come and go, and one of them was away. See scenes.py and member_mutants.py."""

from __future__ import annotations

from typing import Any

from multiraft.engine.groups.members import Step, Verb
from multiraft.messages import JoinRequest, Lane, Message, MessageType
from multiraft.types import Role
from tests.sim.scenes import SCENES, _require
from tests.sim.stage import Stage

__all__ = ["SCENES"]

SPARE: dict[str, Any] = {"change_every_s": 1.0, "spare_hosts": 1}
"""One host more that may join."""


def an_outgoing_voter_is_not_told_of_its_removal() -> None:
    """B and C leave, and A lacks that change. Only one of them can be elected, and neither would if told."""
    stage = Stage()
    b, c, a = stage.cast()
    stage.hold((b, a), (c, a))
    leaving = [stage.group(host).member_id for host in (b, c)]
    stage.group(b).raft.progress[stage.group(a).member_id].recent_active = False  # no hand-over
    stage.cluster.members._change(b, stage.group(b), [Step(Verb.REMOVE, each) for each in leaving])
    stage.until(lambda: stage.group(b).raft.joint and stage.group(c).raft.joint)
    for host, other in ((b, c), (c, b)):  # a message for a member that was there before
        group = stage.group(other)
        stage.say(other, host, Message(MessageType.HEARTBEAT_RESP, 999, group.member_id, group.raft.term))
    stage.run(3 * stage.election_s)
    stage.cut_off(a)  # the change is lost on its way
    stage.cluster.network.heal()
    stage.until(lambda: stage.leads(a) and not stage.group(a).raft.joint, 20 * stage.election_s)


def who_missed_all_changes_hears_its_leader() -> None:
    """C is away when it is made a learner, and D takes the place of all others.

    C stands at higher and higher terms, among those that it knows. Of them none knows better, and D it
    does not know: only an answer to what D says can tell D of that term.
    """
    stage = Stage(**SPARE, pre_vote=False, check_quorum=False)
    a, b, c = stage.cast()
    d = stage.hosts[3]
    for other in (a, b, d):
        stage.part(c, other)
    stage.change(a, Step(Verb.DEMOTE, stage.group(c).member_id))
    stage.add(a, d)
    stage.until(lambda: stage.group(d).applied == stage.group(a).applied)
    stage.elect(d)
    stage.change(d, *(Step(Verb.REMOVE, stage.group(host).member_id) for host in (a, b)))
    stage.until(lambda: stage.group(c).raft.term > stage.group(d).raft.term, 20 * stage.election_s)
    for other in (a, b, d):
        stage.let_go((c, other), (other, c))
    stage.until(lambda: stage.group(c).applied == stage.group(d).applied, 10 * stage.election_s)
    stage.write(c)


def a_change_that_waits_for_a_worker_does_not_undo_a_snapshot() -> None:
    """C's worker is busy when B is made a learner; before that is applied C gets a state in which B votes."""
    stage = Stage(hosts=5, blocking=True, snapshot_interval_entries=7, snapshot_keep_entries=0)
    a, b, c = stage.cast()
    c.work_stuck_until = stage.world.now + 5.0
    stage.write(a)
    stage.change(a, Step(Verb.DEMOTE, stage.group(b).member_id))
    demoted = stage.group(a).raft.committed
    stage.until(lambda: stage.group(c).raft.committed == demoted)
    others = [host for host in stage.hosts if host is not c]
    for other in others:
        stage.part(c, other)
    stage.change(a, Step(Verb.PROMOTE, stage.group(b).member_id))
    for _ in range(10):
        stage.write(a)
    stage.until(lambda: stage.group(a).raft.first_index > demoted + 1)
    for other in others:
        stage.break_lane(other, c, Lane.BULK)  # with all that waited there
        stage.let_go((c, other), (other, c))
    stage.until(lambda: stage.group(c).raft.first_index > demoted, 4.0)
    _require(stage.group(c).applied < demoted, "the snapshot came before the change was applied")
    stage.until(lambda: stage.group(c).applied == stage.group(a).applied)
    _require(
        stage.group(c).raft.conf_state() == stage.group(a).raft.conf_state(), "both count by the same members"
    )


def leadership_goes_to_a_member_that_lags_once_it_has_caught_up() -> None:
    """B's disk stands still for a while when A is to hand over to it."""
    stage = Stage()
    a, b, _ = stage.cast()
    b.disk_stuck_until = stage.world.now + 0.4
    for _ in range(3):
        stage.write(a)
    group = stage.group(a)
    group.raft.transfer_leadership(stage.group(b).member_id)
    group.host.mark_dirty(group)
    stage.run(0.2)
    _require(stage.leads(a), "A waits for B")
    stage.until(lambda: stage.leads(b), 0.4)
    stage.write(a)
    stage.until(stage.at_rest)
    stage.check_books()


def a_late_request_does_not_bring_back_who_was_forgotten() -> None:
    """D asked to be added, was, and left again. Then another of its requests arrives."""
    stage = Stage(**SPARE, forget_removed=True)
    a, b, _ = stage.cast()
    d = stage.hosts[3]
    stage.add(a, d, Role.LEARNER)
    member = stage.group(d).member_id
    stage.change(a, Step(Verb.REMOVE, member))
    stage.change(a, Step(Verb.DEMOTE, stage.group(b).member_id))
    _require(member not in stage.group(a).membership.members, "it is not listed any more")
    request = JoinRequest(1, member, d.address, voter=False, add=True)
    assert a.scheduler is not None
    a.scheduler.receive(d.hello, Lane.BULK, [(1, 0, request)])
    stage.run(1.0)
    _require(member not in stage.group(a).membership.members, "it does not come back")


def a_session_that_only_one_side_has_left_is_left_by_both() -> None:
    """A has begun another session with B, which hears nothing of that, and goes on with the old one."""
    stage = Stage(groups=3)
    a, b, _ = stage.cast()
    term = stage.term()
    for one, other in ((a, b), (b, a)):
        stage.hold((one, other))
        stage.end_session(one, other)
        stage.run(0.35)
        stage.let_go((one, other))
        stage.run(0.5)
        stage.until(stage.at_rest)
        stage.check_books()
    stage.read(b)
    stage.finish_reads(0.2)
    _require(stage.term() == term, "nobody stood")


def power_is_cut_while_a_snapshot_replaces_a_log(operations: int) -> bool:
    """C led, and wrote what nobody else has. Instead it gets a snapshot, and loses power on the way.

    Returns whether it had it by then: there are no more operations to cut the power at.
    """
    stage = Stage(
        hosts=3, durable="lazy", snapshot_interval_entries=7, snapshot_keep_entries=0, leader_wait_s=1.0
    )
    c, a, b = stage.cast()
    for other in (a, b):
        stage.part(c, other)
    for _ in range(10 if operations % 2 else 40):
        stage.cluster.clients.propose(c, 1)
    stage.until(lambda: stage.leads(a) or stage.leads(b))
    leader = a if stage.leads(a) else b
    for _ in range(20):
        stage.write(leader)
    stage.until(lambda: stage.group(leader).raft.first_index > 14)
    for other in (a, b):
        for lane in Lane:
            stage.break_lane(c, other, lane)
            stage.break_lane(other, c, lane)
    stage.cut_power(c, operations)
    for other in (a, b):
        stage.let_go((c, other), (other, c))

    def has_it() -> bool:
        return c.alive and stage.group(c).applied == stage.group(leader).applied

    stage.until(lambda: not c.alive or has_it())
    stage.run(0.001)
    through = c.alive
    c.disk_failing, c.files.fault = False, None
    c.restart()
    stage.write(leader)
    stage.until(has_it)
    _require(c.machines[1].state == leader.machines[1].state, "C has the leader's state")
    return through


SCENES |= {
    name: scene
    for name, scene in list(globals().items())
    if callable(scene)
    and getattr(scene, "__module__", "") == __name__
    and not (name.startswith("_") or scene is power_is_cut_while_a_snapshot_replaces_a_log)
}
