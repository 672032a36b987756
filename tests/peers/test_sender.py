"""What becomes of messages that the transport refuses, and the order of those that it takes."""

from itertools import product

import pytest

from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED
from multiraft.engine.peers.peer import Peer
from multiraft.errors import GroupFailed, ProposalDropped
from multiraft.messages import AppendAcks, Appends, Lane, Message, MessageType, Run
from tests.host.test_recovery import follow
from tests.scheduler.bench_host import BenchHost, Wires
from tests.scheduler.test_apply_paths import forwarded
from tests.scheduler.test_promises import PEER


def connected():
    host = BenchHost()
    group = follow(host, b"a")
    host.scheduler.peer_up(PEER, Lane.BULK)
    host.settle()
    return host, group


@pytest.mark.parametrize("has_link", [False, True])
def test_a_proposal_that_could_not_leave_fails_or_is_sent_before_later_ones(has_link):
    host, group = connected()
    if not has_link:
        host.scheduler.peer_down(PEER.address, Lane.BULK, "reset")
    host.wires.is_full = True
    (answer,) = host.propose(group, b"b")
    host.settle()
    host.wires.is_full = False
    host.scheduler.peer_up(PEER, Lane.BULK)
    host.propose(group, b"c")
    host.settle()
    assert isinstance(answer.error, ProposalDropped) == has_link
    assert [run.payloads[0] for run in forwarded(host)] == [b"b", b"c"][has_link:]


@pytest.mark.parametrize("reason", ["follower", "stopped", "generation"])
def test_a_refusal_outlasts_a_full_link_and_lets_the_proposer_consult_the_log(reason):
    """Any other reason would say that no earlier copy of the proposal was appended."""
    host, group = connected()
    if reason == "stopped":
        host.scheduler.stop_group(group, GroupFailed("injected"))
    run, generation = Run.of([b"b"], origin=2, sequence=5), group.generation + (reason == "generation")
    host.wires.is_full = True
    host.hear(group, 2, MessageType.PROP, term=2, runs=[run], generation=generation)
    host.scheduler.run_pass()
    host.wires.is_full = False
    host.tick()
    assert [(each.sequence, each.reason) for each in host.wires.refusals()] == [(5, LEADERSHIP_CHANGED)]


def test_a_proposal_for_an_earlier_term_is_not_sent_to_the_next_leader():
    """The earlier leader may have appended it."""
    host, group = connected()
    host.propose(group, b"b")
    host.settle()
    assert forwarded(host)
    host.hear(group, 3, MessageType.HEARTBEAT, term=3, commit=1)
    host.settle()
    assert (group.raft.leader, forwarded(host)) == (3, [])


@pytest.mark.parametrize("form", [Appends, AppendAcks])
def test_no_row_overtakes_a_message_or_joins_a_frame_that_has_left(form):
    for steps in product(["row", "message", "flush"], repeat=4):
        peer, wires, left = Peer("h2:1"), Wires(), []
        for number, step in enumerate((*steps, "flush")):
            if step == "message":
                peer.add_bulk((7, 1, Message(MessageType.APP, 2, 1, number)))
            elif step == "row" and form is Appends:
                rows = peer.open_appends() if peer.appends is None else peer.appends
                rows.add((number,) * 6)
                rows.add((0,) * 6)
                rows.blobs.append(b"")
            elif step == "row":
                (peer.open_acks() if peer.acks is None else peer.acks).add((number,) * 6)
            else:
                peer.flush(wires)
            while wires.sent:
                message = wires.sent.pop(0)[2][2]
                fields = 13 if form is Appends else 6
                left += message.table.flat()[::fields] if type(message) is form else [message.term]
        assert left == [number for number, step in enumerate(steps) if step != "flush"]
