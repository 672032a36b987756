"""Restarts and catch-ups read small runs as one, but a run for which a caller waits keeps its tag."""

from multiraft.engine.raft.core import RaftRole
from tests.scheduler.bench_host import Answer
from tests.scheduler.many import Hosts

A, B, C = range(3)
GROUP = 3
"""Led at A."""


def started():
    hosts = Hosts()
    hosts.create([GROUP])
    hosts.until_led(1, 10)
    run_for(hosts, 3)
    return hosts


def member(hosts, place):
    return hosts.schedulers[place].groups[GROUP]


def run_for(hosts, ticks):
    for _ in range(ticks):
        hosts.turn(0.1)


def propose(hosts, place, count=1):
    """Each as a run of its own."""
    answers = [Answer() for _ in range(count)]
    for answer in answers:
        member(hosts, place).start_proposal(b"x", answer)
        hosts.turn()
    return answers


def records(hosts, place):
    log = member(hosts, place).log
    return len(log.runs(3, log.last_index(), 1 << 20))


def succeeded(answers):
    return all(each.told and each.error is None for each in answers)


def link(place):
    return f"127.0.0.1:{place + 1}"


def test_a_returning_member_gets_one_run_for_the_proposals_of_all_others():
    hosts = started()
    hosts.isolate_last()
    for place in (A, B, A, B):
        propose(hosts, place, 10)
    run_for(hosts, 3)
    hosts.isolate_last(False)
    run_for(hosts, 5)
    assert (records(hosts, A), records(hosts, C), member(hosts, C).applied) == (40, 1, 42)
    hosts.restart_last()
    run_for(hosts, 5)
    assert member(hosts, C).applied == 42


def test_a_member_that_falls_behind_finds_its_own_proposals_among_the_others():
    hosts = started()
    hosts._network.cut(link(A), link(C))  # C still reaches A
    answers = []
    for _ in range(3):
        propose(hosts, A, 4)
        answers += propose(hosts, C, 2)
    assert (member(hosts, A).applied, member(hosts, C).applied) == (20, 2)
    hosts._network.heal(link(A), link(C))
    run_for(hosts, 5)
    assert succeeded(answers)
    assert (records(hosts, C), member(hosts, C).applied) == (9, 20)


def test_it_finds_them_after_a_change_of_leader_and_proposes_none_again():
    hosts = started()
    for place in (A, B):
        hosts._network.cut(link(place), link(C))
    propose(hosts, A, 4)
    answers = propose(hosts, C, 3)
    propose(hosts, B, 4)
    member(hosts, A).raft.transfer_leadership(2)
    hosts.schedulers[A].mark_dirty(member(hosts, A))
    run_for(hosts, 2)
    assert member(hosts, B).raft.role is RaftRole.LEADER
    hosts.isolate_last(False)
    run_for(hosts, 10)
    assert succeeded(answers)
    assert {group.applied for group in hosts.groups()} == {2 + 11 + 1}


def test_a_restarted_member_reads_what_it_found_as_one_run():
    hosts = started()
    for place in (A, B, C):
        propose(hosts, place, 5)
    run_for(hosts, 3)
    hosts.restart_last()
    run_for(hosts, 5)
    assert (records(hosts, C), len(member(hosts, C).raft.log.runs(3, 17, 1 << 20))) == (15, 1)


def test_new_proposals_keep_their_tags_where_they_replace_what_a_restarted_member_found():
    hosts = started()
    for place in (B, C):
        hosts._network.cut(link(A), link(place))
    propose(hosts, A, 40)
    hosts.stop(A)
    run_for(hosts, 80)
    assert sum(hosts.leaders()[B:]) == 1
    for place in (B, C):
        hosts._network.heal(link(A), link(place))
    hosts.start(A)
    run_for(hosts, 3)
    assert member(hosts, A).raft.last_index < 10
    answers = [Answer() for _ in range(20)]
    for answer in answers:  # more runs than its log keeps at hand, so it reads them back
        member(hosts, A).start_proposal(b"x", answer)
        hosts.schedulers[A].run_pass()
    run_for(hosts, 5)
    assert succeeded(answers)


def test_entries_that_are_not_known_to_be_committed_keep_their_tags():
    hosts = started()
    for place in (B, C):
        hosts._network.cut(link(A), link(place))
    propose(hosts, A, 5)
    hosts.stop(A)
    hosts.start(A)
    assert len(member(hosts, A).raft.log.runs(3, 7, 1 << 20)) == 5
