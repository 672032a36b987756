"""Which messages count, and what their answers promise: for every kind, and for a second copy of each."""

import attrs
import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED
from multiraft.engine.raft.election import TRANSFER_CONTEXT
from multiraft.errors import GroupNotFound, NotMember
from multiraft.interfaces import SnapshotOffer
from multiraft.messages import (
    AppendAcks,
    Appends,
    BeatAcks,
    Beats,
    Disowned,
    EntryKind,
    Hello,
    Lane,
    Message,
    MessageType,
    ProposalRefused,
    Removal,
    Run,
    Snapshot,
)
from tests.host.test_recovery import data_of, follow
from tests.scheduler.bench_host import Answer, BenchHost

PEER, WIPED = Hello("c", 2, 1, "h2:1"), Hello("c", 99, 1, "h2:1")
DEMOTION = Change((Step(Verb.DEMOTE, 3),))


def promises(host):
    """Acknowledged indexes and granted votes that have left, in any form."""
    messages = host.wires.messages(MessageType.APP_RESP) + host.wires.messages(MessageType.VOTE_RESP)
    rows = [item[2].rows[5::6] for _, _, item in host.wires.sent if type(item[2]) is AppendAcks]
    return [each.index for each in messages if not each.reject] + [index for row in rows for index in row]


def request(host, group, kind):
    """Member 2 asks for something that has to be on disk before it is answered."""
    term, anchor = (3, 1) if kind == "overwrite" else (2, 2)
    run, log_term = Run.of([b"b"], first=anchor + 1, term=term, origin=2), anchor
    match kind:
        case "row" | "overwrite":
            row = (7, group.generation, 1, 2, term, log_term, anchor, 1, run)
            host.scheduler.receive(PEER, Lane.BULK, [(0, 0, Appends([row]))])
        case "append":
            host.hear(group, 2, MessageType.APP, term=2, log_term=2, index=2, runs=[run])
        case "probe":
            host.hear(group, 2, MessageType.APP, term=2, log_term=2, index=3, commit=3)
        case "snapshot":
            host.receive_snapshot(group, 3)
        case "vote":
            host.hear(group, 2, MessageType.VOTE, term=3, log_term=2, index=2, context=TRANSFER_CONTEXT)


APPENDS = ["row", "append", "snapshot"]


@pytest.mark.parametrize(
    ("first", "second"),
    [(first, second) for first in APPENDS for second in (*APPENDS, "probe")]
    + [("vote", "vote"), ("overwrite", "overwrite")],
)
def test_no_repeat_is_answered_before_the_original_is_on_disk(first, second):
    host = BenchHost()
    group = follow(host, b"a")
    host.wires.sent.clear()
    for kind in (first, second, second):
        request(host, group, kind)
        host.passes()
        assert promises(host) == []
    host.settle()
    assert promises(host)
    assert not host.failures


@pytest.mark.parametrize("form", ["row", "append"])
def test_a_finished_write_acknowledges_nothing_of_the_next_one(form):
    host = BenchHost()
    group = follow(host, b"a")
    request(host, group, form)
    host.passes()
    run = Run.of([b"c"], first=4, term=2, origin=2)
    host.scheduler.receive(PEER, Lane.BULK, [(0, 0, Appends([(7, group.generation, 1, 2, 2, 2, 3, 4, run)]))])
    host.passes()
    del host.writer.jobs[1:]
    host.settle()
    assert (max(promises(host)), data_of(group)) == (3, [b"a", b"b"])


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("form", ["proposal", "forwarded", "change"])
def test_a_leader_counts_itself_only_for_what_is_on_its_disk(form, hosts):
    host = BenchHost()
    group = host.create(hosts=hosts)
    if hosts == 3:
        host.elect(group)
        host.acknowledge(group, 2, 3)
    else:
        host.tick(2 * host.config.election_ticks)
        host.settle()
    before, term = group.raft.committed, group.raft.term
    if form == "proposal" or hosts == 1:
        host.propose(group, b"a")
    else:
        host.hear(group, 2, MessageType.PROP, term=term, runs=[run_of(form)])
    host.passes()
    host.scheduler.receive(
        PEER, Lane.BULK, [(0, 0, AppendAcks([7, group.generation, 1, 2, term, before + 1]))]
    )
    host.passes()
    assert group.raft.committed == before
    host.settle()
    assert group.raft.committed == before + 1


def run_of(form, origin=2):
    if form == "change":
        return Run.of([DEMOTION.conf_change().encode()], EntryKind.CONF_CHANGE_V2, origin=origin, sequence=5)
    return Run.of([b"a"], origin=origin, sequence=5)


@pytest.mark.parametrize("form", ["proposal", "change"])
@pytest.mark.parametrize("held", [False, True])
def test_a_forwarded_run_is_taken_only_in_the_term_that_it_names(form, held):
    """Its proposer sends it again when it sees an entry of a later term."""
    host = BenchHost()
    group = host.create(hosts=3)
    host.elect(group)
    host.acknowledge(group, 2, 3)
    term = group.raft.term
    if held:
        group.raft.lead_transferee = 3
        host.hear(group, 2, MessageType.PROP, term=term, runs=[run_of(form)])
        host.settle()
    waiting = host.scheduler._requests.held_back.pop(group, None)  # as a freeze would keep it
    host.hear(group, 3, MessageType.APP_RESP, term=term + 1)
    host.settle()
    host.elect(group)
    host.acknowledge(group, 2, 3)
    last = group.raft.last_index
    if held:
        host.scheduler._requests.held_back[group] = waiting
    else:
        host.hear(group, 2, MessageType.PROP, term=term, runs=[run_of(form)])
    host.tick()
    assert group.raft.last_index == last
    assert [each.reason for each in host.wires.refusals()] == [LEADERSHIP_CHANGED]


@pytest.mark.parametrize("form", ["proposal", "change"])
@pytest.mark.parametrize("origin", [0, 1, 3])
def test_a_forwarded_run_is_taken_only_from_its_proposer(form, origin):
    """Otherwise it would use up a sequence number of the member that it names."""
    host = BenchHost()
    group = host.create(hosts=3)
    host.elect(group)
    host.acknowledge(group, 2, 3)
    term, last = group.raft.term, group.raft.last_index
    for sender, named, appended in ((2, origin, 0), (3, 3, 1)):
        host.hear(group, sender, MessageType.PROP, term=term, runs=[run_of(form, named)])
        host.settle()
        assert (group.raft.last_index, host.wires.refusals()) == (last + appended, [])


def forms(group, generation, to, sequence, context):
    """What member 2, the leader, can say that has an effect on a follower."""
    head, run = [7, generation, to, 2], Run.of([b"b"], first=3, term=2, origin=2)

    def message(kind, term=2, **fields):
        return 7, generation, Message(kind, to, 2, term, **fields)

    return {
        "append": message(MessageType.APP, log_term=2, index=2, runs=[run]),
        "heartbeat": message(MessageType.HEARTBEAT, commit=2),
        "commit": message(MessageType.COMMIT, commit=2),
        "vote": message(MessageType.VOTE, 3, log_term=2, index=2, context=TRANSFER_CONTEXT),
        "timeout now": message(MessageType.TIMEOUT_NOW),
        "read answer": message(MessageType.READ_INDEX_RESP, index=1, context=context),
        "later row": (0, 0, Appends([(*head, 3, 2, 2, 1, Run.of([b"b"], first=3, term=3, origin=2))])),
        "later ack": (0, 0, AppendAcks([*head, 3, 2])),
        "later beat": (0, 0, Beats([*head, 3, 1])),
        "later beat ack": (0, 0, BeatAcks([*head, 3])),
        "refusal": (7, generation, ProposalRefused(to, sequence, "no room")),
        "removal": (7, generation, Removal(to)),
        "disowned": (7, generation, Disowned(to, group.member_id)),
    }


@pytest.mark.parametrize("flaw", [None, "generation", "recipient", "host", "stopped"])
def test_no_form_of_message_counts_that_is_not_for_this_member_or_not_from_its_peer(flaw):
    def state():
        raft = group.raft
        return raft.term, raft.last_index, raft.committed, read.told, write.told, group.removed, group.failed

    for name in forms(follow(BenchHost()), 0, 0, 0, b""):
        if flaw == "host" and name in ("refusal", "removal", "disowned"):
            continue  # no member is named as their sender
        host = BenchHost()
        group = follow(host, b"a")
        group.start_barrier(read := Answer())
        (write,) = host.propose(group, b"w")
        host.settle()
        (proposed,), (asked,) = (host.wires.messages(MessageType[kind]) for kind in ("PROP", "READ_INDEX"))
        if flaw == "stopped":
            host.scheduler.stop_group(group, GroupNotFound(7))
        before = state()
        address = group.generation + (flaw == "generation"), 3 if flaw == "recipient" else 1
        item = forms(group, *address, proposed.runs[0].sequence, asked.context)[name]
        host.scheduler.receive(WIPED if flaw == "host" else PEER, Lane.BULK, [item])
        host.settle()
        assert (state() == before) == bool(flaw), name


@pytest.mark.parametrize("flaw", [{"generation": 1}, {"to": 3}, {"group": 8}])
def test_nor_does_a_snapshot(flaw):
    host = BenchHost()
    group = follow(host, b"a")
    point = group.log.snapshot_point
    offer = SnapshotOffer(7, group.generation, 2, 1, 2, Snapshot(9, 2, point.conf_state, point.data), 99, b"")
    with pytest.raises((NotMember, GroupNotFound)):
        host.scheduler.snapshot_sink(PEER, attrs.evolve(offer, **flaw))
    host.scheduler.snapshot_sink(PEER, offer).abort()


def is_granted(host, group, sender, form, term, **log):
    kind = MessageType.PRE_VOTE if form == "pre-vote" else MessageType.VOTE
    context = TRANSFER_CONTEXT if form == "ordered" else b""
    host.wires.sent.clear()
    host.hear(group, sender, kind, term=term, context=context, **log)
    host.settle()
    return any(not each.reject for each in host.wires.messages(MessageType[f"{kind.name}_RESP"]))


@pytest.mark.parametrize("form", ["pre-vote", "vote", "ordered"])
@pytest.mark.parametrize("knows_term", [False, True])
@pytest.mark.parametrize(("log_term", "index"), [(2, 3), (2, 2), (1, 9)])
def test_no_form_of_request_gets_a_vote_for_an_older_log(form, knows_term, log_term, index):
    host = BenchHost(check_quorum=False)
    group = follow(host, b"a", b"b")
    if knows_term:
        assert not is_granted(host, group, 3, "vote", 3, log_term=1, index=1)
    granted = [is_granted(host, group, 3, form, 3, log_term=log_term, index=index) for _ in range(2)]
    assert granted == 2 * [index == 3]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("second", ["vote", "ordered"])
@pytest.mark.parametrize("first", ["vote", "ordered", "in a known term", "own", "own, ordered"])
def test_no_form_of_request_gets_a_second_vote_in_a_term(first, second, restarts):
    host, log = BenchHost(check_quorum=False, pre_vote=False), {"log_term": 2, "index": 2}
    group = follow(host, b"a")
    if first == "own":
        host.scheduler._steps.stand(group)
    elif first == "own, ordered":
        host.hear(group, 2, MessageType.TIMEOUT_NOW, term=2)
    else:
        if first == "in a known term":
            assert not is_granted(host, group, 3, "vote", 3, log_term=1, index=1)
        assert is_granted(host, group, 2, first, 3, **log)
    host.settle()
    if restarts:
        host = BenchHost(host.power_cut(), check_quorum=False)
        group = host.scheduler.groups[7]
    assert group.raft.term == 3
    assert not is_granted(host, group, 3, second, 3, **log)
    assert is_granted(host, group, 3, second, 4, **log)
