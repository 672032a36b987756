"""A leader's machine replaces proposals, its own and forwarded ones, under the same rules."""

import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.messages import MessageType, Run
from tests.host.machines import Journal
from tests.scheduler.bench_host import BenchHost
from tests.scheduler.test_apply_paths import forwarded, send


class Tripling:
    """A `LeaderHook` that logs each payload three times over."""

    costly_prefix = b"costly"

    def __init__(self):
        self.tails, self.discarded = [], 0

    def wants(self, _):
        return True

    def evaluate(self, payloads, _first, _term, applied, _max_bytes, tail):
        self.tails.append([payload for _, payload in tail(applied + 1)])
        return [3 * each for each in payloads]

    def discard(self):
        self.discarded += 1


def leader():
    host, hook = BenchHost(machines=lambda _: Journal()), Tripling()
    group = host.create(hosts=3)
    group.machine._leader_hook = hook
    host.elect(group)
    host.acknowledge(group, 2, 3)
    return host, group, hook


@pytest.fixture(params=["own", "forwarded"])
def propose(request):
    def propose(host, group, payload):
        if request.param == "own":
            host.propose(group, payload)
        else:
            run = Run.of([payload], origin=2, sequence=group.raft.last_index)
            host.hear(group, 2, MessageType.PROP, term=group.raft.term, runs=[run])
        host.settle()

    return propose


def test_the_machine_sees_the_unapplied_proposals_and_nothing_else(propose):
    host, group, hook = leader()
    propose(host, group, b"a")
    host.change(group, Change((Step(Verb.DEMOTE, 3),)))
    propose(host, group, b"b")
    assert hook.tails == [[], [b"aaa"]]


def test_the_machine_forgets_a_result_that_was_not_appended(propose):
    host, group, hook = leader()
    last, host.scheduler.proposal_credit = group.raft.last_index, 1500
    propose(host, group, bytes(1000))
    assert (len(hook.tails), hook.discarded, group.raft.last_index) == (1, 1, last)


def test_a_machine_that_is_being_reshaped_is_not_asked(propose):
    host, group, hook = leader()
    last, group.restoring = group.raft.last_index, True
    propose(host, group, b"a")
    assert (hook.tails, group.raft.last_index) == ([], last + 1)


def test_the_next_leader_gets_the_proposal_and_not_its_replacement():
    host, group, _ = leader()
    host.propose(group, b"a")
    host.settle()
    log, term = group.raft.log, group.raft.term + 1
    run = Run.of([b""], first=log.last_index, term=term)
    host.hear(group, 2, MessageType.APP, term=term, index=run.first - 1, log_term=term - 1, runs=[run])
    host.settle()
    send(host, group, [b"other"], term=term)
    assert [run.payloads for run in forwarded(host)] == [[b"a"]]
