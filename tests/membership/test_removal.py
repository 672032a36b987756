"""Members that leave, or come, when something is lost on the way; on a scheduler moved by hand."""

from __future__ import annotations

import attrs
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import UNDER_WAY, Change, Membership, Step, Verb
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.proposals import QueuedChange
from multiraft.engine.membership.removal import LINGER_TIMEOUTS
from multiraft.engine.raft.confchange import restore as configuration_of
from multiraft.errors import MemberRemoved, MembershipRejected, NotLeader, OutcomeUnknown
from multiraft.messages import (
    Beats,
    EntryKind,
    Hello,
    JoinAnswer,
    JoinRequest,
    Lane,
    Message,
    MessageType,
    Removal,
    Run,
)
from multiraft.types import Member, Role
from tests.scheduler.bench_host import Answer, BenchHost


def change(*steps: Step) -> bytes:
    return Change(steps).conf_change().encode()


def test_a_configuration_that_was_in_force_is_in_force_after_a_restart() -> None:
    """Commit indexes are not durable, but for these: who left does not vote for who forgot that."""
    host = BenchHost()
    group = host.create(7)
    answer = Answer()
    group.proposals.changes.append(QueuedChange(change(Step(Verb.ADD, 9, "h9:1", Role.LEARNER)), answer))
    host.scheduler.mark_dirty(group)
    host.settle()
    assert answer.error is None
    assert host.store.groups()[7].hard_state.commit == group.membership.version > 1


def removed_here() -> tuple[BenchHost, Group]:
    """Member 2 leads at term 2, and has removed member 1, which is here."""
    host = BenchHost()
    group = host.create(7, hosts=2)
    run = Run.of([change(Step(Verb.REMOVE, 1))], EntryKind.CONF_CHANGE_V2, first=2, term=2)
    host.hear(group, 2, MessageType.APP, term=2, log_term=1, index=1, commit=1, runs=[run])
    host.settle()
    host.hear(group, 2, MessageType.COMMIT, term=2, commit=2)
    host.settle()
    assert isinstance(group.removed, MemberRemoved)
    return host, group


async def test_a_change_is_not_done_because_another_one_removed_its_caller() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)

    async def remove_both() -> None:
        with pytest.raises(MemberRemoved):
            await group.change_membership(remove=[1, 3])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove_both)
        nursery.start_soon(group.leave)
        await wait_all_tasks_blocked()
        run = Run.of([change(Step(Verb.REMOVE, 1))], EntryKind.CONF_CHANGE_V2, first=2, term=2)
        host.hear(group, 2, MessageType.APP, term=2, log_term=1, index=1, commit=2, runs=[run])
        host.settle()
    assert group.members[3].role is Role.VOTER


def test_a_removed_member_votes_until_it_is_deleted() -> None:
    """Its leader may have lost with the power that the removal is committed."""
    host, _ = removed_here()
    again = BenchHost(files=host.power_cut())
    group = again.scheduler.groups[7]
    assert isinstance(group.removed, MemberRemoved)
    assert "removed" in str(group.status().failed)
    again.settle()
    again.tick((LINGER_TIMEOUTS + 1) * again.config.election_ticks)
    assert group.failed is None
    assert group.routes == {}
    again.hear(group, 2, MessageType.VOTE, term=9, log_term=2, index=2, context=b"CampaignTransfer")
    again.settle()
    (vote,) = again.wires.messages(MessageType.VOTE_RESP)
    assert not vote.reject
    again.tick(100)
    assert group.raft.term == 9, "it never stands itself"
    assert not again.wires.messages(MessageType.PRE_VOTE)


def test_a_member_that_was_only_told_of_its_removal_votes_and_never_stands() -> None:
    """By the configuration that it knows it might. Who has its removal in the log may need its vote."""
    host = BenchHost()
    group = host.create(7, hosts=2)
    hello = Hello("c", 2, 1, "h2:1")
    host.scheduler.receive(hello, Lane.BULK, [(7, group.generation, Removal(1))])
    host.settle()
    assert isinstance(group.removed, MemberRemoved)
    host.wires.sent.clear()
    host.tick((LINGER_TIMEOUTS + 1) * host.config.election_ticks)
    assert group.failed is None
    assert not host.wires.messages(MessageType.PRE_VOTE)
    host.hear(group, 2, MessageType.VOTE, term=9, log_term=2, index=2, context=b"CampaignTransfer")
    host.settle()
    (vote,) = host.wires.messages(MessageType.VOTE_RESP)
    assert not vote.reject


def test_a_host_that_joins_is_not_turned_away_by_its_own_addition() -> None:
    """It would delete its blank member, and the group would have a dead one."""
    host = BenchHost()
    group = host.create(7)
    joining, request = host.scheduler.joining, JoinRequest(1, 9, "h9:1", voter=True, add=True)

    def told(error: Exception | None) -> list[str]:
        host.wires.sent.clear()
        joining.added("h9:1", group, request, error)
        host.settle()
        return [item[2].refused for _, _, item in host.wires.sent if type(item[2]) is JoinAnswer]

    assert told(MembershipRejected(UNDER_WAY)) == [UNDER_WAY]
    assert told(OutcomeUnknown("the leader was lost")) == []
    assert told(MembershipRejected(UNDER_WAY)) == []
    assert told(MembershipRejected("member 5 is at h9:1")) == ["member 5 is at h9:1"]
    assert told(None) == [""]
    assert told(MembershipRejected(UNDER_WAY)) == [UNDER_WAY]
    (refused,) = told(NotLeader(Member(5, "h5:1")))
    assert "join by way of the group's leader, h5:1" in refused
    assert told(NotLeader(None)) == []


def test_who_writes_to_a_member_that_is_gone_hears_that_it_is_gone_itself() -> None:
    """A learner never stands for election, so it would wait for that leader for ever."""
    host = BenchHost()
    group = host.create(7)
    for step in (Step(Verb.ADD, 9, "h9:1", Role.LEARNER), Step(Verb.REMOVE, 9)):
        group.proposals.changes.append(QueuedChange(change(step), Answer()))
        host.scheduler.mark_dirty(group)
        host.settle()
    host.wires.sent.clear()
    hello = Hello("c", 9, 1, "h9:1")
    lost = Message(MessageType.READ_INDEX, to=5, sender=9, context=b"c")
    host.scheduler.receive(hello, Lane.BULK, [(7, group.generation, lost)])
    host.settle()
    assert [(a, item[2].to) for a, _, item in host.wires.sent if type(item[2]) is Removal] == [("h9:1", 9)]


def forwarded(host: BenchHost) -> list[tuple[str, list[bytes]]]:
    """What was forwarded since this was asked last, and where to."""
    sent, host.wires.sent = host.wires.sent, []
    found = [(address, item[2]) for address, _, item in sent if type(item[2]) is Message]
    return [(address, each.runs[0].payloads) for address, each in found if each.type is MessageType.PROP]


def link(host: BenchHost, member: int, address: str) -> None:
    host.scheduler._sender.peer(address)
    host.scheduler.peer_up(Hello("c", member, 1, address), Lane.BULK)
    host.settle()


def test_what_a_leader_outside_of_the_known_members_was_to_get_goes_when_it_is_heard_again() -> None:
    """Each configuration that is applied on the way to its own cuts the route that was learned."""
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.hear(group, 9, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    link(host, 9, "h9:1")
    host.propose(group, b"may be lost")
    host.settle()
    assert forwarded(host) == [("h9:1", [b"may be lost"])]
    host.scheduler._conf_changes.members_changed(group, group.membership, complete=True)
    host.propose(group, b"nowhere to go")
    host.settle()
    assert forwarded(host) == []
    host.hear(group, 9, MessageType.HEARTBEAT, term=2, commit=1)
    host.propose(group, b"after them")
    host.settle()
    order = [b"may be lost", b"nowhere to go", b"after them"]
    assert forwarded(host) == [("h9:1", [each]) for each in order]


def test_what_was_forwarded_goes_to_where_the_leader_is_now() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    link(host, 2, "h2:1")
    link(host, 2, "moved:1")
    host.propose(group, b"x")
    host.settle()
    assert forwarded(host) == [("h2:1", [b"x"])]
    members = group.membership.members
    host.scheduler._conf_changes.members_changed(group, Membership(members), complete=True)
    host.settle()
    assert forwarded(host) == [], "nothing became of that"
    moved = {**members, 2: attrs.evolve(members[2], address="moved:1")}
    host.scheduler._conf_changes.members_changed(group, Membership(moved), complete=True)
    host.settle()
    assert forwarded(host) == [("moved:1", [b"x"])]


def test_whom_a_joint_change_removes_is_known_by_its_host_until_that_is_left() -> None:
    """It still votes: so nobody else may speak for it, and it has to be found where it has moved."""
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=1)
    joint = change(Step(Verb.REMOVE, 3), Step(Verb.ADD, 9, "h9:1"))
    run = Run.of([joint], EntryKind.CONF_CHANGE_V2, first=2, term=2)
    host.hear(group, 2, MessageType.APP, term=2, log_term=1, index=1, commit=2, runs=[run])
    host.settle()
    host.hear(group, 9, MessageType.HEARTBEAT_RESP, term=2)
    host.settle()
    assert group.raft.joint
    assert group.hosts == {2: 2, 3: 3, 9: 9}
    host.hear(group, 3, MessageType.VOTE, host_id=99, term=9, log_term=9, index=9)
    host.settle()
    assert group.raft.term == 2, "that host has lost what the member knew"
    link(host, 3, "moved:1")
    assert group.routes[3].address == "moved:1"


def test_who_is_removed_is_told_so_where_its_host_has_moved() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.elect(group)
    host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=group.raft.term)
    host.settle()
    link(host, 3, "moved:1")
    removal = QueuedChange(change(Step(Verb.REMOVE, 3)), Answer())
    group.proposals.changes.append(removal)
    host.scheduler.mark_dirty(group)
    host.settle()
    host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=group.raft.last_index)
    host.settle()
    host.tick(host.config.election_ticks)
    told = [(to, item[2].to) for to, _, item in host.wires.sent if type(item[2]) is Removal]
    assert told == [("moved:1", 3)]


def test_a_host_that_moves_while_it_joins_is_added_where_it_is() -> None:
    """Nobody has heard its member yet, so nobody could find it."""
    host = BenchHost()
    group = host.create(7)
    for number, address in enumerate(("h9:1", "moved:1"), 1):
        request = JoinRequest(number, 9, address, voter=False, add=True)
        host.scheduler.receive(Hello("c", 9, number, address), Lane.BULK, [(7, 0, request)])
        host.settle()
        assert group.members[9] == Member(9, address, Role.LEARNER)
        answers = [item[2] for to, _, item in host.wires.sent if to == address]
        assert JoinAnswer(number, "") in answers


def test_who_was_never_heard_is_looked_for_though_others_were_heard_that_are_gone() -> None:
    """Bindings of removed members stay for a while, and are no reason to think that all are known."""
    host = BenchHost()
    group = host.create(7, hosts=2)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    link(host, 9, "moved:1")
    members = {**group.membership.members, 9: Member(9, "h9:1")}
    members[2] = attrs.evolve(members[2], role=Role.REMOVED)
    group.raft.install(configuration_of(Membership(members).conf_state()))
    host.scheduler._conf_changes.members_changed(group, Membership(members), complete=True)
    host.settle()
    said = [(to, item[2].to) for to, _, item in host.wires.sent if type(item[2]) is Message]
    assert ("moved:1", 9) in said


def test_a_host_that_was_taken_to_be_where_it_was_is_looked_for_when_that_link_breaks() -> None:
    """Nobody says that a machine is gone: it has long answered elsewhere by then."""
    host = BenchHost()
    group = host.create(7, hosts=3)
    link(host, 3, "h3:1")
    link(host, 3, "moved:1")
    host.wires.sent.clear()
    host.scheduler.peer_down("h3:1", Lane.BULK, "silence")
    host.settle()
    said = [(to, item[2].to) for to, _, item in host.wires.sent if type(item[2]) is Message]
    assert ("moved:1", 3) in said
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    asks = Message(MessageType.PRE_VOTE, to=1, sender=2, term=3, log_term=1, index=1)
    host.scheduler.receive(Hello("c", 2, 2, "also-moved:1"), Lane.LIVENESS, [(7, group.generation, asks)])
    host.settle()
    assert "also-moved:1" in host.scheduler._sender.peers, "who asks for a vote is dialed"
    link(host, 2, "also-moved:1")
    assert group.routes[2].address == "also-moved:1"


def test_a_member_without_state_answers_its_leader_where_that_is_now() -> None:
    """It hears of no other host than its leader's, and of that nothing but beats."""
    host = BenchHost()
    host.registry.create_groups({7: (None, GroupMeta(9, 5))}, Answer())
    host.settle()
    for number, address in enumerate(("h2:1", "moved:1"), 1):
        beats = Beats([7, 5, 9, 2, 3, 0])
        host.scheduler.receive(Hello("c", 2, number, address), Lane.LIVENESS, [(0, 0, beats)])
        host.settle()
    assert host.scheduler.groups[7].routes[2].address == "moved:1"
