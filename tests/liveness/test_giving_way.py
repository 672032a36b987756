"""A failover of many groups waits for no member that cannot win, and splits few votes.

With 8 places and a slow network, a few hundred groups take as many election timeouts as 100,000 do otherwise.
"""

import random

import pytest

from multiraft.engine.liveness import elections
from multiraft.engine.liveness.leader_balance import first_voter, next_leader
from multiraft.engine.liveness.line import OTHERS_SHARE, Line
from multiraft.engine.raft.core import RaftRole
from multiraft.errors import OutcomeUnknown
from tests.scheduler.bench_host import Answer
from tests.scheduler.many import Hosts

A, B, C = range(3)
GROUPS = 360


@pytest.fixture(autouse=True)
def _few_places(monkeypatch):
    monkeypatch.setattr(elections, "PLACES", 8)


def seconds_until(hosts, condition, most=60):
    began = hosts.clock_s
    while not condition():
        assert hosts.clock_s < began + most
        hosts.turn(0.02)
    return hosts.clock_s - began


def running(hosts):
    return [each for each in hosts.schedulers if not each.closing]


def unled(hosts):
    return GROUPS - sum(len(each.leading) for each in running(hosts))


def settle(hosts, seconds=0.5):
    seconds_until(hosts, lambda: not unled(hosts))
    for _ in range(round(10 * seconds)):
        hosts.turn(0.1)


def at_rest():
    hosts = Hosts()
    hosts.create(range(1, GROUPS + 1))
    settle(hosts)
    return hosts


def write(hosts, place, ids):
    answers = [Answer() for _ in ids]
    for id_, answer in zip(ids, answers, strict=True):
        hosts.schedulers[place].groups[id_].start_proposal(b"x", answer)
    return answers


def fail(hosts, place, refuses):
    """`refuses`: the machine refuses connections, so the others know that the process has ended."""
    hosts.stop(place)
    hosts.turn()
    for each in running(hosts) if refuses else ():
        each.elections.host_ended(f"127.0.0.1:{place + 1}")


def second_failure(refuses):
    """C misses the elections and a write. A fails as C returns. Gives the groups that only B can win."""
    hosts = at_rest()
    hosts.stop(C)
    settle(hosts)
    behind = [group.id for group in hosts.schedulers[A].leading]
    answers = write(hosts, A, behind)
    seconds_until(hosts, lambda: all(each.told for each in answers))
    fail(hosts, A, refuses)
    hosts.start(C)
    return hosts, behind


@pytest.mark.parametrize("refuses", [True, False], ids=["crash", "power cut"])
@pytest.mark.parametrize("place", [B, C], ids=["at the winner", "at the member that is behind"])
@pytest.mark.parametrize("call", ["write", "read"])
def test_a_call_waits_for_neither_a_member_that_is_behind_nor_idle_groups(refuses, place, call):
    hosts, behind = second_failure(refuses)
    hosts.delay(0.1)
    groups = hosts.schedulers[place].groups
    # One of each combination of whose turn it is, as B and C see it.
    called = [*{(first_voter(groups[id_]), next_leader(groups[id_], 1)): id_ for id_ in behind}.values()]
    assert len(called) >= 4
    if call == "write":
        answers = write(hosts, place, called)
    else:
        answers = [Answer() for _ in called]
        for id_, answer in zip(called, answers, strict=True):
            groups[id_].start_barrier(answer)
    seconds_until(hosts, lambda: all(each.told for each in answers), most=8)
    assert [each.error for each in answers] == [None] * len(called)
    assert unled(hosts) > len(behind) // 3


@pytest.mark.parametrize("refuses", [True, False], ids=["crash", "power cut"])
@pytest.mark.parametrize("place", [B, C])
def test_a_call_that_comes_during_the_elections_passes_the_others(refuses, place):
    hosts, behind = second_failure(refuses)
    hosts.delay(0.1)
    for _ in range(250):
        hosts.turn(0.02)
    leading = hosts.schedulers[B].leading
    answers = write(
        hosts, place, [id_ for id_ in behind if hosts.schedulers[B].groups[id_] not in leading][:4]
    )
    seconds_until(hosts, lambda: all(each.told for each in answers), most=3.5)
    assert [each.error for each in answers] == [None] * 4
    assert unled(hosts) > 20


@pytest.mark.parametrize("refuses", [True, False], ids=["crash", "power cut"])
@pytest.mark.parametrize("has_calls", [False, True])
def test_all_groups_get_leaders_within_a_few_election_timeouts(refuses, has_calls):
    hosts, behind = second_failure(refuses)
    answers = write(hosts, B, behind if has_calls else [])
    seconds_until(hosts, lambda: not unled(hosts) and all(each.told for each in answers), most=6)
    assert not any(each.error for each in answers)


def test_after_a_restart_nobody_waits_long_for_a_host_that_stays_down():
    hosts = at_rest()
    hosts.restart()
    hosts.stop(A)
    seconds_until(hosts, lambda: not unled(hosts), most=5)
    assert {group.raft.term for each in running(hosts) for group in each.leading} == {3}


def test_a_restart_leaves_no_long_timer_for_the_next_failover():
    hosts = at_rest()
    hosts.stop(C)
    hosts.start(C)
    settle(hosts, 1)
    assert max(group.raft.election_timeout for group in hosts.groups()) < 25


@pytest.mark.parametrize("refuses", [True, False], ids=["crash", "power cut"])
@pytest.mark.parametrize("has_calls", [False, True])
def test_members_give_way_for_as_long_as_the_other_host_holds_elections(refuses, has_calls):
    """So each group is won by the member whose turn it is, in one term, even if calls wait everywhere."""
    hosts = at_rest()
    hosts.delay(0.1)
    lost = [group.id for group in hosts.schedulers[C].leading]
    fail(hosts, C, refuses)
    for place in (A, B) if has_calls else ():
        write(hosts, place, lost)
    assert seconds_until(hosts, lambda: not unled(hosts)) > 3
    won = [group for each in running(hosts) for group in each.leading if group.id in lost]
    assert {group.raft.term for group in won} == {3}
    # Without a refused connection, the first few stand before they know that they are many.
    out_of_turn = sum(next_leader(group, 3) != group.member_id for group in won)
    assert out_of_turn <= (0 if refuses else 2 * elections.CROWD)


def standing_at_once(ids, behind=None):
    """C leads these groups and falls silent. The timers of both other members run out at the same tick."""
    hosts = Hosts()
    hosts.create(ids)
    hosts.until_led(len(ids), 5)
    assert [group.id for group in hosts.schedulers[C].leading] == ids
    hosts.turn(0.1)
    if behind is not None:
        hosts._network.fate = lambda passage: () if passage.target.endswith(f":{behind + 1}") else (0.0,)
        write(hosts, C, ids)
        hosts.turn()
    hosts._network.fate = lambda passage: () if "127.0.0.1:3" in (passage.source, passage.target) else (0.04,)
    for place in (A, B):
        for group in hosts.schedulers[place].groups.values():
            group.raft.election_timeout = 15
    return hosts


def pre_candidates(hosts):
    roles = [[group.raft.role for group in each.groups.values()] for each in hosts.schedulers[:C]]
    return [each.count(RaftRole.PRE_CANDIDATE) for each in roles]


@pytest.mark.parametrize(("behind", "leaders"), [(None, [2, 2]), (A, [0, 4]), (B, [4, 0])])
def test_members_that_stand_at_the_same_time_split_no_vote(behind, leaders):
    ids = [2, 5, 8, 11]
    hosts = standing_at_once(ids, behind)
    seconds_until(hosts, lambda: pre_candidates(hosts) == [4, 4], most=2)
    seconds_until(hosts, lambda: pre_candidates(hosts) != [4, 4], most=0.1)
    assert pre_candidates(hosts) == leaders
    seconds_until(hosts, lambda: sum(hosts.leaders()[:C]) == len(ids), most=0.3)
    assert hosts.leaders()[:C] == leaders
    assert {group.raft.term for each in hosts.schedulers[:C] for group in each.leading} == {3}


@pytest.mark.parametrize("deaf", [A, B])
def test_a_candidate_does_not_stop_for_one_that_gets_no_answers(deaf):
    ids = [2, 5]
    hosts = standing_at_once(ids)
    address = f"127.0.0.1:{deaf + 1}"
    hosts._network.fate = lambda passage: (
        () if passage.target == address or passage.source == "127.0.0.1:3" else (0.04,)
    )
    for _ in range(85):
        hosts.turn(0.02)
    assert pre_candidates(hosts) == [2, 2]


@pytest.mark.parametrize("voters", [4, 5])
def test_calls_end_while_two_members_without_a_majority_keep_standing(voters):
    hosts, ids = Hosts(count=voters), range(1, 11)
    hosts.create(ids)
    hosts.until_led(len(ids), 5)
    left = {"127.0.0.1:1", "127.0.0.1:2"}
    hosts._network.fate = lambda passage: (0.001,) if {passage.source, passage.target} == left else ()
    answers = write(hosts, A, ids) + write(hosts, B, ids)
    seconds_until(hosts, lambda: all(each.told for each in answers), most=20)
    assert {type(each.error) for each in answers} == {OutcomeUnknown}
    for _ in range(100):
        hosts.turn(0.1)
        assert all(group.cut_off for each in hosts.schedulers[:C] for group in each.groups.values())


def test_the_only_member_that_can_win_does_not_keep_withdrawing(monkeypatch):
    """Of five voters two are down, and two cannot reach each other."""
    monkeypatch.undo()  # all places
    hosts = Hosts(count=5)
    hosts.create(range(1, 401))
    hosts.until_led(400, 20)
    lost = [hosts.schedulers[B].groups[group.id] for group in hosts.schedulers[A].leading]
    hosts.stop(A)
    hosts.stop(4)
    apart = {"127.0.0.1:3", "127.0.0.1:4"}
    hosts._network.fate = lambda passage: () if {passage.source, passage.target} == apart else (0.4,)
    seconds_until(hosts, lambda: all(group.raft.role is RaftRole.LEADER for group in lost), most=12)


def test_members_that_stood_through_an_outage_split_no_vote_when_a_third_returns():
    hosts, ids = Hosts(count=5), range(1, 7)
    hosts.create(ids)
    hosts.until_led(len(ids), 5)
    hosts.delay(0.01)
    for place in (C, 3, 4):
        hosts.stop(place)
    for _ in range(300):
        hosts.turn(0.05)
    hosts.start(C)
    seconds_until(hosts, lambda: sum(hosts.leaders()[: C + 1]) == len(ids), most=3)
    assert {group.raft.term for each in running(hosts) for group in each.leading} == {3}


def test_a_slow_election_that_proceeds_does_not_count_as_time_without_a_leader():
    hosts = standing_at_once([2, 5])
    hosts._network.fate = lambda passage: () if "127.0.0.1:3" in (passage.source, passage.target) else (0.45,)
    groups = [group for each in hosts.schedulers[:C] for group in each.groups.values()]
    seconds_until(hosts, lambda: any(group.raft.role is RaftRole.CANDIDATE for group in groups))
    since = [group.no_leader_since for group in groups if group.raft.role is RaftRole.CANDIDATE]
    assert since == [hosts.clock_s] * 2


def test_a_host_that_starts_long_before_the_others_leaves_them_their_groups():
    hosts = at_rest()
    hosts.restart()
    hosts.stop(B)
    hosts.stop(C)
    for _ in range(40):
        hosts.turn(0.1)
    hosts.start(B)
    hosts.start(C)
    seconds_until(hosts, lambda: not unled(hosts))
    assert hosts.leaders() == [GROUPS // 3] * 3


def test_urgent_groups_go_first_but_starve_no_other():
    line = Line(random.Random(1).randrange)
    for number in range(100):
        line.add(number, is_urgent=number < 20)
    for number in range(20, 30):
        line.hurry(number)
    line.discard(99)
    drawn = [line.draw() for _ in range(len(line))]
    assert sum(number < 30 for number in drawn[: 5 * OTHERS_SHARE]) == 5 * (OTHERS_SHARE - 1)
    assert sorted(drawn) == [*range(99)]
