"""When a follower forwards its proposals, and under which numbers."""

import pytest

from multiraft.errors import MemberRemoved, OutcomeUnknown
from multiraft.groups.members import Change, Step, Verb
from multiraft.groups.proposals import QueuedChange
from multiraft.messages import ConfChange, EntryKind, Run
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
