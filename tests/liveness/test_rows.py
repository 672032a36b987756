"""A row of a pulse counts only for the member, term, generation and session that it names."""

import pytest

from multiraft.messages import Hello, Lane, MessageType, Pulse, Row
from tests.host.test_recovery import follow
from tests.peers.test_bindings import open_session
from tests.scheduler.bench_host import Answer, BenchHost


def pulse(host, number, rows, *, ack=0, flaw=None):
    """From the host of member 2."""
    half = max(item[2].half for to, _, item in host.wires.sent if to == "h2:1" and type(item[2]) is Pulse)
    said = Pulse(1, half - (flaw == "session"), number + (flaw == "gap"), 0, ack, False, rows)
    host.scheduler.receive(Hello("c", 99 if flaw == "host" else 2, 1, "h2:1"), Lane.LIVENESS, [(0, 0, said)])
    host.settle()


def row(what, group, leader, last, flaw=None):
    term, generation = group.raft.term - (flaw == "term"), group.generation + (flaw == "generation")
    return [what, group.id, generation, term, leader, last]


@pytest.mark.parametrize("flaw", [None, "term", "generation", "host", "session", "gap"])
def test_a_commit_index_in_a_pulse(flaw):
    host = BenchHost()
    group = follow(host, b"a")
    open_session(host)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    pulse(host, 1, row(Row.COMMITTED, group, 2, 2, flaw), flaw=flaw)
    assert group.raft.committed == (1 if flaw else 2)


ATTACHMENTS = ["term", "generation", "leader", "member"]


@pytest.mark.parametrize("flaw", [None, *ATTACHMENTS, "host", "session", "gap", "left", "earlier beat"])
def test_a_read_that_a_pulse_confirms(flaw):
    host = BenchHost()
    group = host.create(hosts=3)
    host.elect(group)
    host.acknowledge(group, 2, 3)
    open_session(host)
    pulse(host, 1, row(Row.ATTACH, group, 1 + 2 * (flaw == "leader"), 2 + (flaw == "member"), flaw))
    host.tick(host.config.heartbeat_ticks)
    group.start_barrier(read := Answer())
    host.settle()
    beat = max(item[2].beat for to, _, item in host.wires.sent if to == "h2:1" and type(item[2]) is Pulse)
    rows = row(Row.LEFT, group, 1, 2) if flaw == "left" else []
    pulse(host, 2, rows, ack=beat - (flaw == "earlier beat"), flaw=flaw)
    assert read.told == (flaw is None)
