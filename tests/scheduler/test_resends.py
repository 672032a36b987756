"""A leader gets random forwarded runs, copies of them and of their ends, while it refuses some.

Each proposal applies once or stays refused. Add any new reason for a refusal here.
"""

from random import Random

import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED
from multiraft.errors import NoLeader
from multiraft.messages import EntryKind, MessageType, Run
from tests.host.test_recovery import data_of
from tests.scheduler.bench_host import BenchHost

UNFIT = Change((Step(Verb.REMOVE, 77),)).conf_change().encode()


@pytest.mark.parametrize("obstacle", ["memory", "full disk", "disk credit", "handover"])
def test_a_forwarded_proposal_is_applied_once_or_refused_for_good(obstacle):
    random, host = Random(obstacle), BenchHost()
    group, scheduler = host.create(hosts=3), host.scheduler
    host.elect(group)
    host.acknowledge(group, 2, 3)
    sent, refusals = {2: [], 3: []}, host.wires.refusals

    def obstruct(is_on):
        match obstacle:
            case "memory":
                scheduler.budget.used, scheduler.budget.limit = 1 << 20, 1 if is_on else 1 << 30
            case "full disk":
                scheduler.disk_full = "the disk is full" if is_on else None
            case "disk credit":
                scheduler.proposal_credit = 0 if is_on else None
            case "handover":
                group.raft.lead_transferee = 2 * is_on

    def is_refused(run):
        return (run.origin, run.sequence) in {(each.to, each.sequence) for each in refusals()}

    for step in range(120):
        obstruct(random.random() < 0.4)
        origin = random.choice([2, 3])
        if not sent[origin] or random.random() < 0.5:
            sequence = sum(each.count for each in sent[origin])
            run = Run.of([UNFIT], EntryKind.CONF_CHANGE_V2, origin=origin, sequence=sequence)
            if random.random() < 0.9:
                payloads = [b"%d.%d" % (step, at) for at in range(random.randint(1, 3))]
                run = Run.of(payloads, origin=origin, sequence=sequence)
            sent[origin].append(run)
        else:
            run = random.choice(sent[origin][-2:])
            if run.payloads[0] in data_of(group):  # the proposer may have applied only its start
                done = random.randrange(run.count)
                run = Run.of(run.payloads[done:], origin=origin, sequence=run.sequence + done)
        host.hear(group, origin, MessageType.PROP, term=group.raft.term, runs=[run])
        host.settle()
        host.acknowledge(group, 3)
    obstruct(False)
    host.tick()
    host.settle()
    host.acknowledge(group, 3)

    assert len(refusals()) > 2
    for runs in sent.values():
        proposed = {each for run in runs for each in run.payloads}
        taken = [each for run in runs if not is_refused(run) for each in run.payloads]
        assert [each for each in data_of(group) if each in proposed] == taken


def test_a_follower_proposes_again_to_a_leader_that_has_outlived_a_refusal():
    host = BenchHost(leader_wait_s=1)
    group = host.create(hosts=3)
    host.hear(group, 2, MessageType.HEARTBEAT, term=5)
    host.propose(group, b"refused")
    host.settle()
    sent = host.wires.messages(MessageType.PROP)[-1]
    group.proposals.refused(sent.runs[0].sequence, LEADERSHIP_CHANGED)
    (first,) = host.propose(group, b"first")
    for _ in range(30):
        host.hear(group, 2, MessageType.HEARTBEAT, term=5)
        host.tick()
        host.settle()
    assert isinstance(first.error, NoLeader)
    host.propose(group, b"second")
    host.settle()
    assert [*host.wires.messages(MessageType.PROP)[-1].runs[0].payloads] == [b"second"]
