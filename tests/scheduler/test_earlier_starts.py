"""An answer to a request from before a restart settles no request of the new start."""

import pytest

from multiraft import messages
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.messages import JoinAnswer, JoinRequest, Lane, MessageType, ProposalRefused
from tests.host.test_recovery import follow
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.test_apply_paths import forwarded, send
from tests.scheduler.test_promises import PEER


def request(host, group, kind):
    """Make a request. Returns its waiter, and a function that delivers its answer to any start."""
    scheduler, waiter = host.scheduler, Answer()
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=2)
    host.settle()
    match kind:
        case "proposal" | "refused proposal":
            (waiter,) = host.propose(group, b"b")
        case "change":
            waiter = host.change(group, Change((Step(Verb.UPDATE, 3, "h3:1"),)))
        case "read":
            group.start_barrier(waiter)
        case "question":
            reply = messages.Answer(scheduler.questions.ask("h2:1", "topic", b"", waiter), b"")
        case "join":
            number = scheduler.joining.ask("h2:1", 8, JoinRequest(0, 5, "h1:1", True, True), waiter)
            reply = JoinAnswer(number, "")
    host.settle()
    match kind:
        case "proposal" | "change":
            (run,) = forwarded(host)
            return waiter, lambda host: send(host, host.scheduler.groups[7], run)
        case "refused proposal":
            reply = ProposalRefused(1, forwarded(host)[0].sequence, "no room")
        case "read":
            context = host.wires.messages(MessageType.READ_INDEX)[0].context
            reply = messages.Message(MessageType.READ_INDEX_RESP, 1, 2, 2, index=2, context=context)
    return waiter, lambda host: host.scheduler.receive(PEER, Lane.BULK, [(7, group.generation, reply)])


@pytest.mark.parametrize("kind", ["proposal", "refused proposal", "change", "read", "question", "join"])
def test_only_its_own_answer_settles_a_request(kind):
    host = BenchHost()
    _, earlier = request(host, follow(host, b"a"), kind)
    for epoch in (2, 3):
        host = BenchHost(host.power_cut(), epoch=epoch)
        waiter, own = request(host, host.scheduler.groups[7], kind)
        for deliver in (earlier, own):
            deliver(host)
            host.settle()
            assert waiter.told == (deliver is own)
        earlier = own
