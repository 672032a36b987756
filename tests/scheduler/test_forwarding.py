"""When a follower forwards its proposals, and under which numbers."""

import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.proposals import QueuedChange
from multiraft.errors import MemberRemoved, OutcomeUnknown
from multiraft.messages import (
    AppendAcks,
    Appends,
    ConfChange,
    EntryKind,
    Hello,
    Lane,
    Message,
    MessageType,
    Run,
)
from tests.host.test_recovery import follow
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.test_apply_paths import forwarded, send


def test_no_two_entries_share_a_number():
    """The leader would take the second for a copy."""
    host = BenchHost()
    group = follow(host, b"a")
    for count in (3, 0, 1, 2, 0, 0, 1):
        host.propose(group, *[b"b"] * count)
        if not count:
            host.change(group, Change((Step(Verb.DEMOTE, 3),)))
        host.settle()
    numbers = [run.sequence + at for run in forwarded(host) for at in range(run.count)]
    assert (len(numbers), numbers) == (10, sorted({*numbers}))


@pytest.mark.parametrize("asker", ["itself", "another"])
def test_a_member_that_is_leaving_forwards_nothing_whose_outcome_it_could_not_see(asker):
    host = BenchHost()
    group = follow(host, b"a")
    change = Change((Step(Verb.REMOVE, 1), Step(Verb.ADD, 4, "h4:1")))
    if asker == "itself":
        group.proposals.last_words += 1
        group.proposals.changes.append(QueuedChange(change.conf_change().encode(), Answer()))
    else:
        send(host, group, change)
    (answer,) = host.propose(group, b"b")
    host.settle()
    runs = forwarded(host)
    assert [run.kind for run in runs] == [EntryKind.CONF_CHANGE_V2] * (asker == "itself")
    send(host, group, *runs, Run.of([ConfChange().encode()], EntryKind.CONF_CHANGE_V2))
    assert isinstance(answer.error, MemberRemoved)
    assert not isinstance(answer.error, OutcomeUnknown)


def test_a_proposal_does_not_overtake_a_change_that_waits_in_the_ready():
    """The leader takes a member's runs only in the order of their numbers."""
    host = BenchHost()
    group = follow(host, b"a")
    change = Change((Step(Verb.DEMOTE, 3),))
    group.proposals.changes.append(QueuedChange(change.conf_change().encode(), Answer()))
    host.propose(group, b"b")
    host.settle()
    assert [run.kind for run in forwarded(host)] == [EntryKind.CONF_CHANGE_V2, EntryKind.NORMAL]


def leading(host, group_id):
    group = host.create(group_id, hosts=3)
    host.elect(group)
    host.acknowledge(group, 2, 3)
    host.wires.sent.clear()
    return group


def forward_to(host, group, sequence):
    run = Run.of([b"theirs"], origin=2, sequence=sequence)
    host.hear(group, 2, MessageType.PROP, term=group.raft.term, runs=[run])


def acknowledge_as_row(host, group):
    row = [group.id, group.generation, 1, 2, group.raft.term, group.raft.last_index]
    host.scheduler.receive(Hello("c", 2, 1, "h2:1"), Lane.BULK, [(0, 0, AppendAcks(row))])


def sent_to_member_2(host):
    """Each message as its type, and a table of appends as its groups."""
    found = [item[2] for address, lane, item in host.wires.sent if (address, lane) == ("h2:1", Lane.BULK)]
    host.wires.sent.clear()
    return [
        [row[0] for row in each.rows]
        if type(each) is Appends
        else each.type
        if type(each) is Message
        else each
        for each in found
    ]


def test_the_follower_that_forwarded_hears_of_the_commit_once():
    host = BenchHost()
    group = leading(host, 7)
    forward_to(host, group, 1)
    host.settle()
    acknowledge_as_row(host, group)
    host.settle()
    host.scheduler.mark_dirty(group)
    host.settle()
    (notice,) = host.wires.messages(MessageType.COMMIT)
    assert (notice.to, notice.commit) == (2, group.raft.last_index)


def test_appends_stay_in_one_table_past_a_notice_but_not_past_another_message():
    host = BenchHost()
    first, second, third = (leading(host, group_id) for group_id in (7, 8, 9))
    forward_to(host, second, 1)
    host.settle()
    host.wires.sent.clear()
    forward_to(host, first, 1)
    acknowledge_as_row(host, second)
    forward_to(host, third, 1)
    host.settle()
    assert sent_to_member_2(host) == [[7, 9], MessageType.COMMIT]

    forward_to(host, first, 2)
    host.hear(second, 2, MessageType.PROP, term=1, runs=[Run.of([b"late"], origin=2, sequence=2)])
    forward_to(host, third, 2)
    host.settle()
    before, refusal, after = sent_to_member_2(host)
    assert (before, refusal.sequence, after) == ([7], 2, [9])


@pytest.mark.parametrize("kind", [MessageType.APP, MessageType.APP_RESP, MessageType.READ_INDEX_RESP])
def test_no_append_overtakes_a_message_that_has_an_order(kind):
    host = BenchHost()
    first, second = leading(host, 7), leading(host, 8)
    requests, sender = host.scheduler._requests, host.scheduler._sender
    host.propose(first, b"a")
    requests.propose(first, False)
    sender.route(second, Message(kind, 2, 1, second.raft.term))
    host.propose(second, b"b")
    requests.propose(second, False)
    host.settle()
    assert sent_to_member_2(host) == [[7], kind, [8]]
