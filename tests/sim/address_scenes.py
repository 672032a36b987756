"""Scenes in which hosts have moved, come back with an old folder, or run on a copy of one. See scenes.py."""

from __future__ import annotations

from unittest.mock import Mock

from multiraft.engine.groups.members import Step, Verb, predefined
from multiraft.engine.groups.meta import GroupMeta
from multiraft.messages import Lane
from multiraft.types import Member, Role
from tests.sim.agreement_scenes import SCENES
from tests.sim.host import SimHost
from tests.sim.member_scenes import SPARE
from tests.sim.members import Unheard
from tests.sim.scenes import LOOSE, _require
from tests.sim.stage import Stage

__all__ = ["SCENES"]


def _move(stage: Stage, *hosts: SimHost) -> None:
    """To new addresses, of which everybody is told who is started after it."""
    for host in hosts:
        host.stop(power_lost=False)
    stage.cluster.network.move({f"{host.name}:2": host for host in hosts})
    for host in hosts:
        host.restart()


def members_that_never_heard_each_other_meet_where_they_have_moved() -> None:
    """A has always led, so B and C know A alone. They move, and A is gone."""
    stage = Stage(faults=("move",))
    a, b, c = stage.cast()
    others = {stage.group(host).member_id: host for host in (b, c)}
    _require(not others.keys() & {*stage.group(b).hosts, *stage.group(c).hosts}, "B and C never met")
    a.stop(power_lost=False)
    _move(stage, b, c)
    stage.until(lambda: stage.leads(b) or stage.leads(c), 20 * stage.election_s)
    stage.write(b)
    stage.write(c)


def members_meet_also_where_another_group_was_told_that_they_have_moved() -> None:
    """B and C know each other from group 2 alone. That one lists their new addresses, so these look taken."""
    stage = Stage(faults=("move",), groups=2)
    a, b, c = stage.cast()
    _require(not stage.leads(a, 2), "B and C have met in group 2")
    a.stop(power_lost=False)
    _move(stage, b, c)
    for host, other in ((b, c), (c, b)):
        assert host.scheduler is not None
        host.scheduler._sender.peer(other.address).listed = True
    stage.until(lambda: stage.leads(b) or stage.leads(c), 40 * stage.election_s)
    stage.write(b)
    stage.write(c)


def a_refusal_follows_a_member_that_has_moved() -> None:
    """A refuses B's change while its link to B's new address is down, and the group lists the old one."""
    stage = Stage(faults=("move",))
    a, b, _ = stage.cast()
    _move(stage, b)
    stage.write(b, 20 * stage.election_s)
    _require(stage.leads(a), "A still leads")
    member, members = stage.group(b).member_id, stage.cluster.members
    stage.hold((a, b))
    stage.break_lane(a, b, Lane.BULK)
    stage.until(lambda: stage.group(a).routes[member].address != b.address)
    members._change(b, stage.group(b), [Step(Verb.REMOVE, 999)])
    stage.until(lambda: bool(stage.group(a).routes[member].refusals))
    stage.let_go((a, b))
    stage.until(lambda: not members.pending, 5 * stage.election_s)


def a_link_to_a_new_address_outlasts_a_dead_one() -> None:
    """B moves, and A notices only much later that its link to the old address is dead."""
    stage = Stage(faults=("move",))
    a, b, _ = stage.cast()
    assert a.scheduler is not None
    member, routes = stage.group(b).member_id, a.scheduler._routes
    old = stage.group(a).routes[member]
    a.scheduler._routes = Mock(wraps=routes, peer_down=lambda *_: None)
    _move(stage, b)
    stage.run(40 * stage.election_s)
    a.scheduler._routes = routes
    _require(old.connected and stage.group(a).routes[member] is old, "A has not noticed")
    _require(b.address in a.scheduler._sender.peers, "A still knows the new address")
    routes.peer_down(old.address, Lane.BULK, "timeout")
    stage.until(lambda: stage.group(a).routes[member].address == b.address, stage.election_s)


def a_folder_that_is_older_than_its_host_is_refused() -> None:
    """C's folder is put back from a backup. It has forgotten what it acknowledged since."""
    stage = Stage()
    a, b, c = stage.cast()
    c.stop(power_lost=False)
    folder = c.backup()
    c.restart()
    stage.until(stage.at_rest)
    stage.part(a, b)
    for _ in range(5):
        stage.write(a)  # by A and C
    c.stop(power_lost=False)
    a.stop(power_lost=False)
    c.put_back(folder)
    c.restart()
    stage.let_go((a, b), (b, a))
    stage.run(10 * stage.election_s)
    _require(not (stage.leads(b) or stage.leads(c)), "B does not lead with a vote that C has forgotten")


def a_copy_is_not_heard_beside_its_original() -> None:
    """D runs on a copy of C's folder, and so under its name. Without B and C, A is alone all the same."""
    stage = Stage(**SPARE)
    a, b, c = stage.cast()
    d = stage.hosts[3]
    c.stop(power_lost=False)
    folder = c.backup()
    c.restart()
    stage.write(c)
    d.stop(power_lost=False)
    d.put_back(folder)
    d.restart()
    for host in (a, c):
        stage.write(host)
        stage.run(2 * stage.election_s)
    stage.cut_off(b)
    stage.cut_off(c)
    done = stage.reads["done"]
    stage.cluster.clients.propose(a, 1)
    stage.run(10 * stage.election_s)
    _require(stage.reads["done"] == done, "D's word counts for nothing")


def answers_reach_members_wherever_their_hosts_are() -> None:
    """B and C have taken each other's addresses, and no group was told."""
    stage = Stage(**LOOSE, faults=("move",))
    a, b, c = stage.cast()
    stage.elect(b)
    stage.write(c)
    stage.elect(c)
    stage.write(b)
    a.stop(power_lost=False)
    for host in (b, c):
        host.stop(power_lost=False)
    stage.cluster.network.move({b.address: c, c.address: b})
    for host in (b, c):
        host.restart()
    stage.until(lambda: stage.leads(b) or stage.leads(c), 20 * stage.election_s)
    stage.write(b)
    stage.write(c)


def a_learner_answers_its_leader_where_that_has_moved() -> None:
    """B has moved, and D has met it there before it had the group. Nobody asks a learner for its vote."""
    stage = Stage(**LOOSE, **SPARE, faults=("move",))
    a, b, c = stage.cast()
    d = stage.hosts[3]
    _move(stage, b)
    assert b.scheduler is not None
    assert d.scheduler is not None
    peers = d.scheduler._sender.peers
    b.scheduler.look_at(d.address)  # so the session stays, on this side alone
    stage.until(lambda: b.address in peers)
    stage.until(lambda: b.address not in peers, 60.0)
    # A probe would tell D too. None is due, as between hosts that share only the directory.
    b.scheduler._sender.peers[d.address].session.acked_at = 1 << 40
    stage.add(a, d, Role.LEARNER)
    stage.until(lambda: stage.group(d).applied == stage.group(a).applied)
    stage.elect(b)
    stage.write(c)
    stage.until(lambda: stage.group(d).applied == stage.group(b).applied, 1.0)  # before another one leads


def a_blank_member_is_heard_though_it_was_added_where_its_host_was() -> None:
    """D moves before A adds it. An update of its address needs its own word, as A is the only other voter."""
    stage = Stage(**SPARE, faults=("move",))
    a, b, c = stage.cast()
    d = stage.hosts[3]
    stage.change(a, *(Step(Verb.REMOVE, stage.group(host).member_id) for host in (b, c)))
    step = Step(Verb.ADD, stage.make(d), d.address, Role.VOTER)
    _move(stage, d)
    assert a.scheduler is not None
    a.scheduler._sender.peer(d.address).listed = True  # by another group, so nobody is looked for there
    stage.change(a, step)
    stage.cluster.members.go_on()
    stage.write(a)
    stage.until(lambda: stage.group(d).applied == stage.group(a).applied)


def a_blank_member_answers_its_leader_where_that_has_moved() -> None:
    """D has heard A's first word and no entry yet. It lists nobody, so A is known by its words alone."""
    stage = Stage(**LOOSE, **SPARE, faults=("move",))
    a, b, c = stage.cast()
    d = stage.hosts[3]
    step = Step(Verb.ADD, stage.make(d), d.address, Role.LEARNER)
    stage.hold((d, a), (b, d), (c, d))
    stage.change(a, step)
    leader = stage.group(a).member_id
    stage.until(lambda: leader in stage.group(d).routes)
    _require(not stage.group(d).membership.members, "D is blank")
    _move(stage, a)
    stage.let_go((d, a))
    stage.until(lambda: stage.group(a).raft.leader != 0, 20 * stage.election_s)
    stage.elect(a)
    stage.until(lambda: stage.group(d).applied == stage.group(a).applied)


def a_joint_change_ends_by_the_vote_of_whom_it_removes_wherever_that_is() -> None:
    """C is gone. B, which A removes as well, moves before it hears that the change is half done."""
    stage = Stage(faults=("move",))
    a, b, c = stage.cast()
    group, member = stage.group(a), stage.group(b).member_id
    steps = [Step(Verb.REMOVE, stage.group(host).member_id) for host in (b, c)]
    c.stop(power_lost=False)
    stage.cluster.members._change(a, group, steps)
    stage.until(lambda: group.membership.members[member].role is Role.REMOVED)
    _require(member in group.raft.progress, "B votes until the change is left")
    _move(stage, b)
    stage.until(lambda: member not in group.raft.progress, 20 * stage.election_s)
    stage.write(a)


def who_was_told_of_other_hosts_is_in_another_group() -> None:
    """D was told to begin the group with A, and finds it before B and C do."""
    stage = Stage(**SPARE)
    a, b, c, d = stage.hosts
    for one, other in ((a, b), (a, c), (b, c)):
        stage.part(one, other)
    members = predefined([Member(11, a.address), Member(14, d.address)])
    stage.cluster.invariants.place(d, 1, 14)
    assert d.scheduler is not None
    d.registry.create_groups({1: (members, GroupMeta(14, members.generation()))}, Unheard())
    stage.run(10 * stage.election_s)
    stage.cluster.clients.propose(d, 1)
    stage.run(1.0)
    for one, other in ((a, b), (a, c), (b, c)):
        stage.let_go((one, other), (other, one))
    stage.until(lambda: any(stage.leads(host) for host in (a, b, c)), 20 * stage.election_s)
    stage.write(b)
    _require(not stage.leads(d), "nobody votes in another group")


SCENES |= {
    scene.__name__: scene
    for scene in (
        members_that_never_heard_each_other_meet_where_they_have_moved,
        members_meet_also_where_another_group_was_told_that_they_have_moved,
        a_refusal_follows_a_member_that_has_moved,
        a_link_to_a_new_address_outlasts_a_dead_one,
        a_folder_that_is_older_than_its_host_is_refused,
        a_copy_is_not_heard_beside_its_original,
        answers_reach_members_wherever_their_hosts_are,
        a_learner_answers_its_leader_where_that_has_moved,
        a_blank_member_is_heard_though_it_was_added_where_its_host_was,
        a_blank_member_answers_its_leader_where_that_has_moved,
        a_joint_change_ends_by_the_vote_of_whom_it_removes_wherever_that_is,
        who_was_told_of_other_hosts_is_in_another_group,
    )
}
