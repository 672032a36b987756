"""Linearizable reads (thesis §6.4)."""

from __future__ import annotations

from itertools import product

import pytest

from multiraft.engine.raft.core import RaftRole, ReadState
from multiraft.messages import (
    ConfChange,
    ConfChangeType,
    ConfState,
    HardState,
    Message,
    MessageType,
    Run,
    Snapshot,
)
from multiraft.types import ReadMode
from tests.raft.helpers import (
    ELECTION_TICKS,
    Member,
    Network,
    acknowledge,
    append,
    elect,
    make_leader,
    make_member,
    only,
)


def lease_leader() -> Member:
    return make_leader(read_mode=ReadMode.LEASE, check_quorum=True)


def answer_heartbeats(leader: Member, *followers: int, promise: int = ELECTION_TICKS - 3) -> list[Message]:
    """Followers answer the leader's last heartbeats. Returns the heartbeats."""
    beats = only(leader.process(), MessageType.HEARTBEAT)
    for beat in beats:
        if beat.to in followers:
            leader.core.step(
                Message(
                    MessageType.HEARTBEAT_RESP,
                    1,
                    beat.to,
                    leader.core.term,
                    index=promise,
                    context=beat.context,
                )
            )
    return beats


def contexts(member: Member) -> list[bytes]:
    member.process()
    return [state.context for state in member.read_states]


# --- a member's question as its answer ------------------------------------------------------------


def asked(leader: Member, sender: int, term: int) -> list[tuple[MessageType, int]]:
    """What the leader sends, and to whom, for a read that `sender` asked in `term`."""
    leader.core.step(Message(MessageType.READ_INDEX, 1, sender, log_term=term, context=b"r"))
    return [(each.type, each.to) for each in leader.process() if each.type is not MessageType.COMMIT]


def test_a_read_of_one_of_three_voters_needs_no_round_and_confirms_no_other() -> None:
    leader = make_leader(coalesce_beats=True)
    leader.core.read_index(b"own")
    leader.process()
    assert asked(leader, 2, leader.core.term) == [(MessageType.READ_INDEX_RESP, 2)]
    assert contexts(leader) == []


@pytest.mark.parametrize(
    ("voters", "sender", "ahead"), [(5, 2, 0), (4, 2, 0), (3, 9, 0), (3, 8, 0), (3, 2, 1), (3, 2, -1)]
)
def test_without_a_quorum_in_the_term_all_voters_are_asked(voters: int, sender: int, ahead: int) -> None:
    """Member 9 is a learner, and 8 is a stranger."""
    leader = make_leader(voters=range(1, voters + 1), learners=(9,), coalesce_beats=True)
    sent = asked(leader, sender, leader.core.term + ahead)
    assert sent == [(MessageType.HEARTBEAT, each) for each in range(2, voters + 1)]


@pytest.mark.parametrize("mode", ReadMode)
@pytest.mark.parametrize("outgoing", [(1,), (1, 2, 4), (1, 4, 5), (1, 2, 3, 4, 5)])
@pytest.mark.parametrize("incoming", [(1,), (1, 2, 3), (2, 3, 4), (1, 2, 3, 4, 5)])
def test_every_read_in_a_joint_configuration_needs_both_majorities(incoming, outgoing, mode):
    def is_quorum(members):
        return all(2 * len(members & {*half}) > len(half) for half in (incoming, outgoing))

    def is_answered(sent):
        return bool(leader.read_states or only(sent, MessageType.READ_INDEX_RESP))

    start = Snapshot(1, 1, ConfState(incoming, voters_outgoing=outgoing))
    voters = sorted({*incoming, *outgoing})
    for reader, others in product(voters, (voters[1:], voters[:0:-1])):
        leader = make_leader(start=start, coalesce_beats=True, read_mode=mode, check_quorum=True)
        term, confirmed = leader.core.term, {1}
        leader.core.step(Message(MessageType.READ_INDEX, 1, reader, log_term=term, context=b"r"))
        sent = leader.process()
        assert is_answered(sent) == is_quorum({1, reader})
        for other in () if is_answered(sent) else others:
            context = only(sent, MessageType.HEARTBEAT)[0].context
            leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, other, term, context=context))
            sent += leader.process()
            confirmed.add(other)
            assert is_answered(sent) == is_quorum(confirmed)


def test_the_answer_brings_the_commit_index_where_a_notice_was_lost() -> None:
    network = Network(make_member(each, coalesce_beats=True, commit_notices=True) for each in (1, 2, 3))
    network.campaign(1)
    network.propose(1, b"x")
    leader, follower = network.core(1), network.core(2)
    assert follower.committed < leader.committed
    leader.progress[2].sent_commit = leader.committed
    follower.read_index(b"r")
    network.settle()
    assert network[2].read_states == [ReadState(follower.committed, b"r")]


@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 3, 4, 5)], ids=["at once", "after a round"])
def test_the_answer_commits_no_entry_that_the_leader_has_yet_to_replace(voters):
    options = {"voters": voters, "state": HardState(2, 0, 1), "coalesce_beats": True, "commit_notices": True}
    leader = make_leader(terms=[1, 2], committed=False, **options)
    follower = make_member(2, terms=[1, 1, 1], **options)
    for other in voters[2:]:
        acknowledge(leader, other)
    leader.process()
    follower.core.step(Message(MessageType.HEARTBEAT, 2, 1, leader.core.term))
    follower.core.read_index(b"r")
    leader.core.step(*only(follower.process(), MessageType.READ_INDEX))
    if len(voters) > 3:
        answer_heartbeats(leader, *voters[2:])
    for message in leader.process():
        if message.to == 2 and message.type is not MessageType.APP:
            follower.core.step(message)
    follower.process()
    assert (follower.read_states, follower.core.committed) == ([ReadState(3, b"r")], 1)


def test_a_follower_names_its_term_in_its_own_reads_alone() -> None:
    follower = make_member(2, coalesce_beats=True)
    follower.core.step(Message(MessageType.HEARTBEAT, 2, 1, 7))
    follower.core.read_index(b"own")
    follower.core.step(Message(MessageType.READ_INDEX, 2, 3, log_term=6, context=b"passed on"))
    sent = only(follower.process(), MessageType.READ_INDEX)
    assert [(each.sender, each.log_term) for each in sent] == [(2, 7), (3, 0)]


# --- with a round of heartbeats -----------------------------------------------------------------


@pytest.mark.parametrize("reader", [1, 2, 3])
@pytest.mark.parametrize("in_async", [False, True])
def test_leader_follower_and_learner_can_read(reader: int, in_async: bool) -> None:
    network = Network(
        make_member(member, voters=(1, 2), learners=(3,), async_storage_writes=in_async)
        for member in (1, 2, 3)
    )
    network.campaign(1)
    network.propose(1, b"x")
    network.core(reader).read_index(b"r")
    network.settle()
    assert network[reader].read_states == [ReadState(2, b"r")]


def test_the_index_is_the_commit_at_the_time_of_the_request() -> None:
    leader = make_leader()
    leader.core.read_index(b"r")
    leader.core.propose(Run.of([b"x"]))
    beats = only(leader.process(), MessageType.HEARTBEAT)
    acknowledge(leader, 2)
    assert leader.core.committed == 2
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=beats[0].context))
    leader.process()
    assert leader.read_states == [ReadState(1, b"r")]


def test_a_read_waits_for_a_quorum_to_answer_a_heartbeat_sent_for_it() -> None:
    """Thesis §6.4, step 3: "the leader needs to make sure it has not been superseded"."""
    leader = make_leader(voters=(1, 2, 3, 4, 5))
    leader.core.read_index(b"r")
    beats = {beat.to: beat for beat in only(leader.process(), MessageType.HEARTBEAT)}
    assert sorted(beats) == [2, 3, 4, 5]
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=beats[2].context))
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=beats[2].context))
    assert contexts(leader) == []
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 3, 1, context=beats[3].context))
    assert contexts(leader) == [b"r"]


def test_learners_do_not_confirm_reads() -> None:
    leader = make_leader(learners=(4, 5))
    leader.core.read_index(b"r")
    answer_heartbeats(leader, 4, 5)
    assert contexts(leader) == []


def test_an_answer_to_an_earlier_heartbeat_confirms_nothing() -> None:
    leader = make_leader()
    leader.core.read_index(b"first")
    early = only(leader.process(), MessageType.HEARTBEAT)
    leader.core.read_index(b"second")
    leader.process()
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=early[0].context))
    assert contexts(leader) == [b"first"]


def test_one_answer_confirms_all_earlier_reads_and_they_are_freed() -> None:
    leader = make_leader()
    for number in range(5):
        leader.core.read_index(b"%d" % number)
    beats = [beat for beat in only(leader.process(), MessageType.HEARTBEAT) if beat.to == 2]
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=beats[3].context))
    assert contexts(leader) == [b"0", b"1", b"2", b"3"]
    assert leader.core.reads.last_position == 5
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=beats[4].context))
    assert contexts(leader) == [b"0", b"1", b"2", b"3", b"4"]
    assert leader.core.reads.last_position == 0


def test_the_same_context_twice_is_two_reads() -> None:
    """A retry plus a delayed answer must not confirm a later read: positions are ours."""
    leader = make_leader()
    leader.core.read_index(b"r")
    first = only(leader.process(), MessageType.HEARTBEAT)
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=first[0].context))
    assert contexts(leader) == [b"r"]
    leader.core.propose(Run.of([b"x"]))
    leader.process()
    acknowledge(leader, 2)
    leader.core.read_index(b"r")
    leader.process()
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=first[0].context))
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 3, 1, context=first[1].context))
    assert contexts(leader) == [b"r"], "only the first read is confirmed by the first heartbeat"


def test_lost_heartbeats_are_repeated_with_the_next_regular_one() -> None:
    leader = make_leader()
    leader.core.read_index(b"r")
    leader.process()
    leader.core.tick()
    answer_heartbeats(leader, 3)
    assert contexts(leader) == [b"r"]


@pytest.mark.parametrize("context", [b"x", b"\xff" * 8, b"\0" * 8])
def test_a_position_that_was_never_given_out_confirms_nothing(context: bytes) -> None:
    leader = make_leader()
    leader.core.read_index(b"r")
    leader.process()
    leader.core.step(Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=context))
    assert contexts(leader) == []


def test_a_stale_leader_confirms_nothing() -> None:
    network = Network.of(3)
    network.campaign(1)
    network.isolate(1)
    network.campaign(2)
    network.propose(2, b"x")
    network.core(1).read_index(b"r")
    network.settle()
    network.heal()
    network.settle()
    assert network[1].read_states == []


def test_in_a_joint_configuration_a_read_needs_both_halves() -> None:
    member = make_member(start=Snapshot(1, 1, ConfState((1, 2, 3), voters_outgoing=(1, 4, 5))))
    elect(member)
    for follower in (2, 4):
        acknowledge(member, follower)
    member.process()
    member.core.read_index(b"r")
    beats = {beat.to: beat for beat in only(member.process(), MessageType.HEARTBEAT)}
    for follower, expected in ((2, []), (3, []), (4, [b"r"])):
        member.core.step(Message(MessageType.HEARTBEAT_RESP, 1, follower, 1, context=beats[follower].context))
        assert contexts(member) == expected


def test_a_change_of_configuration_can_confirm_a_read() -> None:
    leader = make_leader(voters=(1, 2, 3, 4))
    leader.core.read_index(b"r")
    answer_heartbeats(leader, 2)
    assert contexts(leader) == []
    leader.core.apply_conf_change(ConfChange(((ConfChangeType.REMOVE_NODE, 4),)))
    assert contexts(leader) == [b"r"]


# --- before the first commit of a term ------------------------------------------------------------


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
def test_reads_wait_for_the_first_commit_of_the_term(voters: tuple[int, ...]) -> None:
    """Thesis §6.4, step 1. A single voter is no exception: after a restart its commit index on
    disk may be behind what it had acknowledged."""
    member = make_member(voters=voters, terms=[1, 1], state=HardState(1, 0, 1))
    core = member.core
    core.campaign()
    while core.role is not RaftRole.LEADER:
        member.finish(member.take())
        if core.role is RaftRole.CANDIDATE and len(voters) > 1:
            core.step(Message(MessageType.VOTE_RESP, 1, 2, 2))
    core.read_index(b"r")
    written = member.take()
    assert written.read_states == []
    assert not only(written.messages, MessageType.HEARTBEAT)
    member.finish(written)
    member.process()
    if len(voters) > 1:
        assert member.read_states == []
        acknowledge(member, 2)
        answer_heartbeats(member, 2)
        member.process()
    assert member.read_states == [ReadState(3, b"r")]


def test_postponed_reads_are_released_when_removing_a_voter_brings_the_first_commit() -> None:
    leader = make_leader(voters=(1, 2, 3, 4), committed=False)
    acknowledge(leader, 2)
    leader.core.read_index(b"r")
    leader.core.apply_conf_change(ConfChange(((ConfChangeType.REMOVE_NODE, 4),)))
    answer_heartbeats(leader, 2)
    assert contexts(leader) == [b"r"]


def test_a_single_voter_answers_at_once() -> None:
    leader = make_leader(voters=(1,))
    leader.core.read_index(b"r")
    assert leader.core.ready().read_states == [ReadState(1, b"r")]


# --- changes of role --------------------------------------------------------------------------------


@pytest.mark.parametrize("committed", [False, True])
def test_a_change_of_role_discards_reads_the_postponed_ones_too(committed: bool) -> None:
    """Decided on purpose: callers retry. Kept ones could be answered a leadership later."""
    leader = make_leader(committed=committed)
    leader.core.read_index(b"r")
    leader.process()
    leader.core.become_follower(2, 0)
    assert leader.core.reads.last_position == 0
    assert not leader.core.reads.postponed
    elect(leader)
    acknowledge(leader, 2)
    answer_heartbeats(leader, 2, 3)
    assert contexts(leader) == []


def test_a_position_is_never_used_again_even_after_a_change_of_role() -> None:
    leader = make_leader()
    leader.core.read_index(b"old")
    old = only(leader.process(), MessageType.HEARTBEAT)
    leader.core.become_follower(2, 0)
    elect(leader)
    acknowledge(leader, 2)
    leader.core.read_index(b"new")
    new = only(leader.process(), MessageType.HEARTBEAT)
    assert {beat.context for beat in new if beat.context}.isdisjoint({beat.context for beat in old})


# --- forwarding ---------------------------------------------------------------------------------------


def test_a_follower_forwards_without_a_term_and_in_the_readers_name() -> None:
    """A term would make the next leader ignore it."""
    member = make_member(2)
    append(member.core, sender=1, term=1)
    member.process()
    member.core.read_index(b"r")
    member.core.step(Message(MessageType.READ_INDEX, 2, 3, 0, context=b"s"))
    forwarded = only(member.process(), MessageType.READ_INDEX)
    assert [(m.to, m.sender, m.term, m.context) for m in forwarded] == [(1, 2, 0, b"r"), (1, 3, 0, b"s")]


def test_a_request_to_an_old_leader_finds_the_new_one() -> None:
    network = Network.of(3)
    network.campaign(1)
    network.campaign(2)
    assert network.core(3).leader == 2
    network.step(Message(MessageType.READ_INDEX, 1, 3, 0, context=b"r"))
    network.settle()
    assert network[3].read_states == [ReadState(2, b"r")]


def test_without_a_leader_a_request_is_dropped() -> None:
    member = make_member()
    member.core.read_index(b"r")
    assert not member.process()


def test_a_malformed_answer_is_ignored_with_a_line() -> None:
    member = make_member()
    append(member.core, term=1)
    member.process()
    member.core.step(Message(MessageType.READ_INDEX_RESP, 1, 2, 1, index=3))
    assert contexts(member) == []
    assert "invalid format of MsgReadIndexResp from 2" in member.lines[-1]


def test_read_states_are_handed_out_once() -> None:
    leader = make_leader(voters=(1,))
    leader.core.read_index(b"r")
    assert leader.core.has_ready()
    assert leader.core.ready().read_states == [ReadState(1, b"r")]
    assert not leader.core.has_ready()
    assert leader.core.ready().read_states == []


# --- leases ---------------------------------------------------------------------------------------


def renew(leader: Member) -> None:
    """A heartbeat, answered by 2."""
    leader.core.tick()
    answer_heartbeats(leader, 2)
    leader.process()


def test_under_a_lease_the_leader_answers_at_once() -> None:
    leader = lease_leader()
    renew(leader)
    leader.core.read_index(b"r")
    ready = leader.take()
    assert ready.read_states == [ReadState(1, b"r")]
    assert not only(ready.messages, MessageType.HEARTBEAT)


def test_under_a_lease_a_forwarded_read_is_answered_at_once() -> None:
    leader = lease_leader()
    renew(leader)
    leader.core.step(Message(MessageType.READ_INDEX, 1, 3, 0, context=b"r"))
    (answer,) = only(leader.process(), MessageType.READ_INDEX_RESP)
    assert (answer.to, answer.index, answer.context) == (3, 1, b"r")


def needs_a_round(leader: Member) -> bool:
    leader.core.read_index(b"r")
    ready = leader.take()
    beats = only(ready.messages, MessageType.HEARTBEAT)
    leader.finish(ready)
    assert bool(beats) is not bool(ready.read_states)
    return bool(beats)


def test_without_a_fresh_contact_of_a_quorum_there_is_no_lease() -> None:
    leader = lease_leader()
    assert needs_a_round(leader), "nobody has answered a heartbeat yet"
    renew(leader)
    assert not needs_a_round(leader)


def test_a_lease_counts_from_the_sending_and_ends_before_others_may_vote() -> None:
    """A late answer vouches for the time when its heartbeat was sent, not for now."""
    leader = lease_leader()
    leader.core.tick()
    beats = only(leader.process(), MessageType.HEARTBEAT)
    for elapsed in range(ELECTION_TICKS):
        if elapsed == ELECTION_TICKS // 2:
            answer = Message(MessageType.HEARTBEAT_RESP, 1, 2, 1, context=beats[0].context)
            answer.index = ELECTION_TICKS - 3
            leader.core.step(answer)
        held = ELECTION_TICKS // 2 <= elapsed <= ELECTION_TICKS - 3
        assert needs_a_round(leader) is not held, elapsed
        leader.core.tick()
        leader.process()


def test_a_lease_lasts_as_long_as_its_quorum_promises() -> None:
    """Members may count in other ways than their leader, or promise nothing: the answer says so."""
    leader = lease_leader()
    leader.core.tick()
    answer_heartbeats(leader, 2, promise=0)
    assert needs_a_round(leader), "2 promises nothing"
    leader.core.tick()
    answer_heartbeats(leader, 3, promise=2)
    for elapsed in range(4):
        assert needs_a_round(leader) is (elapsed > 2), elapsed
        leader.core.tick()
        leader.process()


def test_a_shorter_promise_takes_nothing_back() -> None:
    """A member that was restarted with other timers keeps to what it had promised."""
    leader = lease_leader()
    renew(leader)
    leader.core.tick()
    answer_heartbeats(leader, 2, promise=1)
    for elapsed in range(1, ELECTION_TICKS):
        assert needs_a_round(leader) is (elapsed > ELECTION_TICKS - 3), elapsed
        leader.core.tick()
        leader.process()


def test_what_leases_are_reckoned_from_is_bounded() -> None:
    """An idle leader numbers a heartbeat in every interval, for years."""
    leader = lease_leader()
    for _ in range(50 * ELECTION_TICKS):
        renew(leader)
    assert len(leader.core.reads._sent_ticks) <= ELECTION_TICKS + 1


def test_a_lease_needs_a_commit_in_the_own_term() -> None:
    member = make_member(read_mode=ReadMode.LEASE, check_quorum=True)
    elect(member)
    renew(member)
    member.core.read_index(b"r")
    assert contexts(member) == []
    acknowledge(member, 2)
    assert contexts(member) == [], "what had waited takes a round: it may have slept meanwhile"
    member.core.read_index(b"s")
    assert contexts(member) == [b"s"]


def test_while_a_transfer_is_pending_there_is_no_lease() -> None:
    """The target may be elected before the lease of the old leader would end."""
    leader = lease_leader()
    leader.core.propose(Run.of([b"x"]))
    leader.process()
    renew(leader)
    assert not needs_a_round(leader)
    leader.core.transfer_leadership(3)
    assert leader.core.lead_transferee == 3
    assert not leader.core.lease_given_up, "3 lacks an entry, so nothing was sent yet"
    assert needs_a_round(leader)


@pytest.mark.parametrize("then_to", [None, 1, 3], ids=["timeout", "back to the leader", "another target"])
@pytest.mark.parametrize("is_behind", [False, True])
def test_once_timeout_now_is_sent_there_is_no_lease_for_the_rest_of_the_term(
    is_behind: bool, then_to: int | None
) -> None:
    """Aborting the transfer does not call the message back."""
    leader = lease_leader()
    leader.core.propose(Run.of([b"x"]))
    leader.process()
    renew(leader)
    if not is_behind:
        acknowledge(leader, 2)
    leader.core.transfer_leadership(2)
    if is_behind:
        assert not only(leader.process(), MessageType.TIMEOUT_NOW)
        acknowledge(leader, 2)
    assert only(leader.process(), MessageType.TIMEOUT_NOW)
    if then_to is not None:
        leader.core.transfer_leadership(then_to)
    for _ in range(ELECTION_TICKS):
        renew(leader)
    assert leader.core.lead_transferee == 0
    assert needs_a_round(leader)
    leader.core.become_follower(2, 0)
    elect(leader)
    for follower in (2, 3):
        acknowledge(leader, follower)
    renew(leader)
    assert not needs_a_round(leader), "a new term, a new lease"


def test_a_lease_that_a_transfer_which_never_started_suspended_comes_back() -> None:
    leader = lease_leader()
    leader.core.propose(Run.of([b"x"]))
    leader.process()
    leader.core.transfer_leadership(3)
    for _ in range(ELECTION_TICKS):
        renew(leader)
    assert leader.core.lead_transferee == 0
    assert not needs_a_round(leader)
