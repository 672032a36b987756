"""A member is at home on one host: another one that speaks for it is refused, and told."""

from __future__ import annotations

import pytest

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.peers.bindings import FIRST_WORDS_MAX, TELL_AGAIN_TICKS
from multiraft.errors import MemberForgotten, NotMember
from multiraft.interfaces import SnapshotOffer
from multiraft.messages import (
    AppendAcks,
    Appends,
    BeatAcks,
    Beats,
    ConfChange,
    Disowned,
    EntryKind,
    Hello,
    Lane,
    Message,
    MessageType,
    Pulse,
    Run,
    Snapshot,
)
from tests.scheduler.bench_host import Answer, BenchHost

WIPED = 99
"""The host id of a data folder made anew."""


def refused(host: BenchHost) -> list[tuple[str, int, int]]:
    found = [(to, item[2]) for to, _, item in host.wires.sent if type(item[2]) is Disowned]
    return [(to, each.to, each.host_id) for to, each in found]


def met(host: BenchHost) -> Group:
    """A group of three that has heard its leader, member 2."""
    group = host.create(7, hosts=3)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    assert group.hosts == {2: 2}
    return group


def test_the_first_word_counts_when_its_host_is_on_disk() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.hear(group, 2, MessageType.VOTE, term=5, log_term=1, index=1)
    host.hear(group, 2, MessageType.HEARTBEAT, term=6, commit=1)
    host.passes()
    assert group.raft.term == 1, "a power cut now forgets the host, so nothing may come of its words"
    host.settle()
    assert group.raft.term == 6
    assert group.raft.leader == 2
    assert [m.term for m in host.wires.messages(MessageType.VOTE_RESP)] == [5]


def test_proposals_are_not_lost_for_all_that_waits_for_the_disk() -> None:
    """While the link stays nobody sends them again, so their proposer would wait for ever."""
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.elect(group)
    last, term = group.raft.last_index, group.raft.term
    for _ in range(FIRST_WORDS_MAX + 1):
        host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=term)
    for number in range(3):
        run = Run.of([b"%d" % number], origin=3, sequence=number)
        host.hear(group, 3, MessageType.PROP, term=term, runs=[run])
    host.passes()
    assert group.raft.last_index == last
    host.settle()
    assert group.raft.last_index == last + 3


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize(
    "kind",
    [
        MessageType.VOTE,
        MessageType.PRE_VOTE,
        MessageType.APP,
        MessageType.APP_RESP,
        MessageType.VOTE_RESP,
        MessageType.HEARTBEAT,
        MessageType.HEARTBEAT_RESP,
    ],
)
def test_another_host_cannot_speak_for_a_member(restarted: bool, kind: MessageType) -> None:
    host = BenchHost()
    group = met(host)
    if restarted:
        host = BenchHost(host.power_cut())
        group = host.scheduler.groups[7]
    for _ in range(3):
        host.hear(group, 2, kind, host_id=WIPED, term=9, log_term=9, index=9)
        host.settle()
    assert group.raft.term == 2
    assert refused(host) == [("h2:1", 2, WIPED)], "told, and not at every word"
    assert "h2:1 claims to be member 2" in group.status().warnings[0]
    host.hear(group, 2, MessageType.HEARTBEAT, term=3, commit=1)
    host.settle()
    assert group.raft.term == 3, "the member itself is heard"


@pytest.mark.parametrize("host_id", [2, WIPED])
def test_only_a_members_own_host_confirms_a_read_by_asking(host_id: int) -> None:
    """One that lost its disk may have voted for a later leader before."""
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.elect(group)
    host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=group.raft.last_index)
    host.settle()
    host.hear(group, 2, MessageType.READ_INDEX, host_id=host_id, log_term=group.raft.term, context=b"r")
    host.settle()
    assert len(host.wires.messages(MessageType.READ_INDEX_RESP)) == (host_id == 2)


def test_nor_by_beats_and_their_answers() -> None:
    host = BenchHost()
    group = met(host)
    stranger = Hello("c", WIPED, 1, "h2:1")
    host.scheduler.receive(stranger, Lane.LIVENESS, [(0, 0, Beats([7, 0, 1, 2, 9, 1]))])
    host.scheduler.receive(stranger, Lane.LIVENESS, [(0, 0, BeatAcks([7, 0, 1, 2, 9]))])
    host.settle()
    assert group.raft.term == 2
    assert refused(host) == [("h2:1", 2, WIPED)]


def open_session(host: BenchHost) -> None:
    """With the host of member 2."""
    peer = Hello("c", 2, 1, "h2:1")
    host.scheduler.peer_up(peer, Lane.LIVENESS)
    host.scheduler.receive(peer, Lane.LIVENESS, [(0, 0, Pulse(1, 0, 0, 0, 0, False, []))])
    host.settle()
    half = max(item[2].half for _, _, item in host.wires.sent if type(item[2]) is Pulse)
    host.scheduler.receive(peer, Lane.LIVENESS, [(0, 0, Pulse(1, half, 0, 0, 0, False, []))])


def packed(
    kind: str, group: int, generation: int, to: int, term: int, sender: int = 2
) -> tuple[int, int, object]:
    """What a member says about entry 3, in a form that bypasses `Steps.hear` in the steady state."""
    head = [group, generation, to, sender, term]
    if kind == "commit":
        return group, generation, Message(MessageType.COMMIT, to, sender, term, commit=3)
    forms = {
        "append": Appends([(*head, term, 3, 3, Run.of([b"y"], first=4, term=term))]),
        "beat": Beats([*head, 3]),
        "ack": AppendAcks([*head, 3]),
    }
    return 0, 0, forms[kind]


@pytest.mark.parametrize("flaw", [None, "host", "generation", "recipient", "term"])
@pytest.mark.parametrize("kind", ["append", "beat", "commit", "ack"])
def test_the_fast_paths_commit_nothing_on_a_message_that_the_full_rules_drop(
    kind: str, flaw: str | None
) -> None:
    host = BenchHost()
    if kind == "ack":
        group = host.create(7, hosts=3)
        host.elect(group)
        host.acknowledge(group, 2)
        host.propose(group, b"x")
    else:
        group = met(host)
        open_session(host)
        run = Run.of([b"w", b"x"], first=2, term=2)
        host.hear(group, 2, MessageType.APP, term=2, log_term=1, index=1, commit=2, runs=[run])
    host.settle()
    assert (group.raft.committed, group.raft.last_index) == (2, 3)
    assert kind == "ack" or group.attached_term == 2, "the fast path for commits needs an attachment"
    item = packed(
        kind,
        group.id,
        group.generation + (flaw == "generation"),
        3 if flaw == "recipient" else 1,
        group.raft.term - (flaw == "term"),
    )
    host.scheduler.receive(Hello("c", WIPED if flaw == "host" else 2, 1, "h2:1"), Lane.BULK, [item])
    host.settle()
    assert group.raft.committed == (2 if flaw else 3)


def test_nor_by_a_snapshot() -> None:
    host = BenchHost()
    group = met(host)
    point = group.log.snapshot_point
    snapshot = Snapshot(100, 9, point.conf_state, point.data)
    with pytest.raises(NotMember, match="belongs to another host"):
        host.scheduler.snapshot_sink(
            Hello("c", WIPED, 1, "h2:1"), SnapshotOffer(7, 0, 2, 1, 9, snapshot, 10, b"d")
        )


def test_two_that_speak_first_at_once_are_told_apart() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.hear(group, 2, MessageType.HEARTBEAT, host_id=WIPED, term=9, commit=1)
    host.settle()
    assert group.raft.term == 2
    assert refused(host) == [("h2:1", 2, WIPED)]


def test_a_member_that_moves_takes_its_home_along() -> None:
    host = BenchHost()
    group = met(host)
    hello = Hello("c", 2, 4, "elsewhere:1")
    host.scheduler.receive(hello, Lane.LIVENESS, [(0, 0, Beats([7, 0, 1, 2, 3, 1]))])
    host.settle()
    assert group.raft.term == 3
    assert not refused(host)


def test_a_new_member_at_an_old_address_is_heard() -> None:
    host = BenchHost()
    group = met(host)
    steps = (Step(Verb.REMOVE, 3), Step(Verb.ADD, 4, "h3:1"))
    run = Run.of(
        [Change(steps).conf_change().encode()],
        EntryKind.CONF_CHANGE_V2,
        first=2,
        term=2,
        origin=2,
        sequence=1,
    )
    host.hear(group, 3, MessageType.PRE_VOTE, term=3, log_term=1, index=1)
    left = Run.of([ConfChange().encode()], EntryKind.CONF_CHANGE_V2, first=3, term=2)
    host.hear(group, 2, MessageType.APP, term=2, log_term=1, index=1, commit=3, runs=[run, left])
    host.settle()
    host.hear(group, 4, MessageType.VOTE, host_id=WIPED, term=8, log_term=8, index=8)
    host.tick(20)
    host.hear(group, 4, MessageType.VOTE, host_id=WIPED, term=9, log_term=9, index=9)
    host.settle()
    assert group.raft.term >= 9
    assert group.hosts == {2: 2, 4: WIPED}, "who is removed is not kept"
    assert not refused(host)


def test_whoever_is_disowned_stops_and_says_what_to_do() -> None:
    host = BenchHost()
    group = met(host)
    later = host.create(8, hosts=3)
    peer = Hello("c", 2, 1, "h2:1")
    host.scheduler.receive(peer, Lane.BULK, [(7, 0, Disowned(1, WIPED))])  # whoever was here before
    host.scheduler.receive(peer, Lane.BULK, [(7, 0, Disowned(2, 1))])
    host.settle()
    assert group.status().failed is None
    (waiting,) = host.propose(group, b"x")
    host.scheduler.receive(peer, Lane.BULK, [(7, 0, Disowned(1, 1))])
    host.settle()
    assert isinstance(group.failed, MemberForgotten)
    assert isinstance(waiting.error, MemberForgotten)
    assert "the host at h2:1 knows it by another data directory" in str(group.failed)
    assert "remove the member" in str(group.failed)
    assert later.status().failed is None


def test_what_waits_for_a_home_is_bounded() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    for _ in range(500):
        host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.passes()
    meetings = host.scheduler._bindings._under_way
    assert [len(meeting.first_words) for meeting in meetings.values()] == [64]
    host.settle()
    assert not meetings


def test_a_read_that_another_member_passed_on_binds_nobody() -> None:
    """A former leader passes reads on in the name of whoever asked; that member is not at home there."""
    host = BenchHost()
    group = host.create(7, hosts=3)
    asked = Message(MessageType.READ_INDEX, group.member_id, 3, 1, context=b"read")
    host.scheduler.receive(Hello("multiraft", 2, 1, "h2:1"), Lane.BULK, [(7, group.generation, asked)])
    host.settle()
    host.hear(group, 3, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    assert group.hosts == {3: 3}
    assert refused(host) == []


def test_whoever_is_refused_hears_it_when_there_is_a_link() -> None:
    """It may never say another word that could be answered: at rest it is silent."""
    host = BenchHost()
    group = met(host)
    host.scheduler.receive(
        Hello("multiraft", WIPED, 1, "h2:1"),
        Lane.BULK,
        [(7, group.generation, Message(MessageType.VOTE, group.member_id, 2, 3))],
    )
    host.settle()
    assert refused(host) == [("h2:1", 2, WIPED)]
    host.scheduler.peer_up(Hello("multiraft", WIPED, 1, "h2:1"), Lane.BULK)
    host.settle()
    assert refused(host) == [("h2:1", 2, WIPED)] * 2


def test_a_finished_binding_does_not_let_the_next_one_count_early() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    for member in (2, 3):
        host.hear(group, member, MessageType.HEARTBEAT, term=member, commit=1)
        host.passes()
    del host.writer.jobs[1:]
    host.writer.sync()
    host.hear(group, 3, MessageType.HEARTBEAT, term=3, commit=1)
    host.passes()
    assert (group.raft.term, group.hosts) == (2, {2: 2})


def test_another_host_is_refused_again_if_it_keeps_speaking() -> None:
    host = BenchHost()
    group = met(host)
    for told in (1, 2):
        host.hear(group, 2, MessageType.HEARTBEAT, term=9, commit=1, host_id=WIPED)
        host.tick(TELL_AGAIN_TICKS)
        assert len(refused(host)) == told


@pytest.mark.parametrize(
    ("kind", "address"),
    [
        (MessageType.HEARTBEAT, "h3:1"),
        (MessageType.APP, "h3:1"),
        (MessageType.READ_INDEX, "h2:1"),
        (MessageType.TRANSFER_LEADER, "h2:1"),
    ],
)
def test_the_route_to_an_unlisted_member_follows_only_its_own_messages(
    kind: MessageType, address: str
) -> None:
    """Other members pass on reads and transfer requests in its name, from their own hosts."""
    host = BenchHost()
    host.registry.create_groups({7: (None, GroupMeta(9, 5))}, Answer())
    host.settle()
    group = host.scheduler.groups[7]
    host.hear(group, 2, MessageType.HEARTBEAT, term=2)
    host.settle()
    assert group.routes[2].address == "h2:1"
    host.scheduler.receive(Hello("c", 3, 1, "h3:1"), Lane.BULK, [(7, 5, Message(kind, 9, 2, 2))])
    host.settle()
    assert (group.routes[2].address, group.failed) == (address, None)
