"""A pass is bounded in time, whatever waits for it: what is left comes first in the next one, in order."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from multiraft.engine.groups.group import Group
from multiraft.engine.liveness.elections import PLACES, PLACES_BEHIND
from multiraft.engine.liveness.quiescence import TURNS_MIN
from multiraft.engine.peers import peer as peer_room
from multiraft.engine.queues.inbox import PIECE_MESSAGES
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.progress import PROBE
from multiraft.engine.scheduler.apply import CLOCK_CHECK_ENTRIES, PIECE_GROUPS, Applier
from multiraft.engine.scheduler.pass_plan import FEW, MANY, MANY_GROUPS, PassPlan
from multiraft.engine.scheduler.scheduler import BACKLOG_MESSAGES
from multiraft.messages import Envelope, Hello, Lane, Message, MessageType, Run
from multiraft.types import Entry
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.many import Hosts


class Result:
    """Waits for the result of a proposal."""

    listening = True

    def resolve(self, value: object) -> None:
        pass

    def fail(self, error: Exception) -> None:
        raise error


PEER = Hello("many", 2, 1, "127.0.0.1:2")


class SlowHosts(Hosts):
    """Each look at the clock finds `step_s` gone, as if what was done since the last had taken that long."""

    step_s = 0.0
    max_pass_s = 0.002
    """So short that passes of all hosts are done before the next tick is due, and there is an end to them."""

    def now(self) -> float:
        self.clock_s += self.step_s
        return self.clock_s


def slow(groups: int) -> SlowHosts:
    """Hosts at rest. From now on any two pieces of work take longer than a part of a pass may."""
    hosts = SlowHosts()
    hosts.create(range(1, groups + 1))
    hosts.until_led(groups, 10)
    for _ in range(30):
        hosts.turn(0.1)
    hosts.step_s = hosts.schedulers[0].config.max_pass_s * 0.6
    return hosts


def vote(group: int) -> Envelope:
    return group, 0, Message(MessageType.PRE_VOTE, 1, 2, 1)


def test_a_long_frame_is_gone_on_with_in_the_next_pass() -> None:
    hosts = slow(1)
    scheduler = hosts.schedulers[0]
    scheduler.receive(PEER, Lane.LIVENESS, [vote(1)] * 10 * PIECE_MESSAGES)
    left = [scheduler.statistics().inbox_messages]
    while left[-1]:
        scheduler.run_pass()
        left.append(scheduler.statistics().inbox_messages)
        assert PIECE_MESSAGES <= left[-2] - left[-1] <= 2 * PIECE_MESSAGES


def test_after_long_passes_less_is_planned_and_after_others_more_again() -> None:
    hosts = slow(1)
    hosts.step_s = 0.0
    scheduler = hosts.schedulers[0]
    most = scheduler.config.max_pass_s

    def take(seconds: float) -> None:
        hosts.clock_s += seconds

    plans = []
    for _ in range(20):
        scheduler.call_soon(partial(take, 3.5 * most))
        scheduler.run_pass()
        plans.append(scheduler._plan.seconds)
    assert plans[0] < most
    assert plans == sorted(plans, reverse=True)
    assert plans[-1] == plans[-2] == FEW.least * most
    scheduler.run_pass()
    assert scheduler._plan.seconds == plans[-1], "it had nothing to do"
    for _ in range(300):
        scheduler.call_soon(partial(take, most))
        scheduler.run_pass()
    assert scheduler._plan.seconds == most


def test_with_very_many_groups_passes_are_kept_shorter() -> None:
    long_s = (MANY.long + FEW.long) / 2
    few, many = PassPlan(1.0), PassPlan(1.0)
    for _ in range(20):
        few.took(long_s, MANY_GROUPS - 1)
        many.took(long_s, MANY_GROUPS)
    assert few.seconds == 1.0
    assert many.seconds == MANY.least


def test_nothing_overtakes_what_the_log_and_the_workers_have_done() -> None:
    """If that is too much for a pass nothing else is begun, and the next one goes on with it."""
    hosts = slow(1)
    scheduler = hosts.schedulers[0]
    made: list[int] = []
    for number in range(10):
        scheduler.call_soon(partial(made.append, number))
    scheduler.receive(PEER, Lane.LIVENESS, [vote(1)])
    passes = 0
    while len(made) < 10:
        assert scheduler.statistics().inbox_messages == 1, "not before"
        before = len(made)
        more = scheduler.run_pass()
        assert more or len(made) == 10
        assert 1 <= len(made) - before <= 4
        passes += 1
    assert passes > 2
    assert made == list(range(10))
    scheduler.run_pass()
    assert scheduler.statistics().inbox_messages == 0


def test_a_broken_link_is_told_to_many_groups_in_several_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_room, "PIECE_GROUPS", 32)
    hosts = slow(6 * peer_room.PIECE_GROUPS)
    scheduler = hosts.schedulers[0]
    led = sum(group.raft.role is RaftRole.LEADER for group in scheduler.groups.values())
    for group in scheduler.groups.values():
        scheduler.wake(group)
    scheduler.peer_down(PEER.address, Lane.BULK, "broken")
    told: list[int] = []
    while scheduler._calls:
        scheduler.run_pass()
        followers = [each for group in scheduler.leading for _, each in group.raft.tracker.others]
        told.append(sum(each.state is PROBE for each in followers))
    assert len(told) > 1, "a pass may end between two pieces"
    assert told[0] < led <= told[-1]


@pytest.mark.plain
def test_state_machines_are_fed_in_several_passes() -> None:
    """Each of them once, and first those that are left of the pass before."""
    hosts = slow(6 * CLOCK_CHECK_ENTRIES)
    groups = [
        group
        for scheduler in hosts.schedulers
        for group in scheduler.groups.values()
        if group.raft.role is RaftRole.LEADER
    ]
    applied: list[list[Group]] = [[] for _ in hosts.schedulers]
    behind: list[bool] = []
    for scheduler, order in zip(hosts.schedulers, applied, strict=True):
        applier = scheduler._applier
        real_run, real_feed = scheduler._applied.applied_runs, applier._apply_piece

        def applied_runs(
            group: Group,
            runs: list[Run],
            results: Sequence[object],
            order: list[Group] = order,
            real: Callable[[Group, list[Run], Sequence[object]], None] = real_run,
        ) -> None:
            order.append(group)
            real(group, runs, results)

        def apply_piece(
            deadline: float,
            order: list[Group] = order,
            applier: Applier = applier,
            real: Callable[[float], None] = real_feed,
        ) -> None:
            done, waiting = len(order), [*applier.inline][:PIECE_GROUPS]
            real(deadline)
            assert order[done:] == waiting[: len(order) - done], "in order"
            assert applier.behind == (len(order) - done < len(waiting))
            assert len(order) > done, "one piece at least"
            behind.append(applier.behind)

        scheduler._applied.applied_runs = applied_runs  # type: ignore[method-assign]  # to listen
        applier._apply_piece = apply_piece  # type: ignore[method-assign, assignment]  # to listen
    for group in groups:
        group.proposals.queue(b"x", Result())
        group.host.mark_dirty(group)
    for _ in range(50):
        hosts.turn(0.1)
    assert any(behind)
    assert not any(scheduler._applier.behind for scheduler in hosts.schedulers)
    for order in applied:
        assert sorted(group.id for group in order) == sorted(group.id for group in groups)


def test_a_tick_of_many_groups_is_counted_in_several_passes() -> None:
    """Each group is told once; neither a read nor the next tick comes before all were."""
    groups = 4 * TURNS_MIN
    hosts = slow(groups)
    scheduler = hosts.schedulers[0]
    rest = scheduler._quiescence
    for group in scheduler.groups.values():
        group.raft.leader = 0  # whoever knows no leader counts ticks by itself
        group.attached_to, group.attached_term = None, 0
        scheduler.wake(group)
        group.raft.election_elapsed = 0
    ticks = scheduler.ticks
    hosts.clock_s = max(hosts.clock_s, scheduler.next_tick_at)
    passes = 0
    while scheduler.ticks == ticks or rest.ticking:
        more = scheduler.run_pass()
        passes += 1
        assert not rest.ticking or (more and scheduler._ticker.owed)
    assert passes > 1
    assert scheduler.ticks == ticks + 1
    told = [group.raft.election_elapsed for group in scheduler.groups.values()]
    assert told.count(1) == sum(1 for g in scheduler.groups.values() if g.raft.role is RaftRole.FOLLOWER)


def test_beats_leave_in_time_though_a_tick_is_late() -> None:
    """The others would end their sessions with a host whose beats wait until all groups had their tick."""
    groups = 6 * TURNS_MIN
    hosts = slow(groups)
    scheduler = hosts.schedulers[0]
    for group in scheduler.groups.values():
        scheduler.wake(group)
    interval_s = scheduler.config.heartbeat_ticks * scheduler.config.tick_interval_s
    sessions = [peer.session for peer in scheduler._sender.peers.values()]
    hosts.clock_s = max(hosts.clock_s, scheduler.next_tick_at)
    scheduler.run_pass()
    hosts.step_s = interval_s  # from now on each piece of work takes longer than a beat may be late
    passes = 0
    while scheduler._quiescence.ticking:
        before = [session._sent for session in sessions if session is not None]
        scheduler.run_pass()
        passes += 1
        sent = [session._sent for session in sessions if session is not None]
        assert all(now > then for now, then in zip(sent, before, strict=True)), "a pulse to each host"
    assert passes > 2


def test_fewer_groups_stand_while_the_host_is_behind() -> None:
    """More would only add to what it has too much of. Not none, as it may be behind for ever."""
    hosts = Hosts()
    hosts.create(range(1, 3 * PLACES, 3), host=1)  # of which another member is to stand first
    hosts.turn()
    scheduler = hosts.schedulers[0]
    groups = list(scheduler.groups.values())
    elections = scheduler.elections
    assert not scheduler._is_behind(hosts.clock_s)
    scheduler.receive(PEER, Lane.LIVENESS, [vote(1 << 40)] * (BACKLOG_MESSAGES + 1))
    scheduler.behind = scheduler._is_behind(hosts.clock_s)
    assert scheduler.behind
    for group in groups:
        group.raft.election_elapsed = group.raft.election_timeout
        elections.timed_out(group)
    elections.admit()
    assert sum(group.raft.role is RaftRole.PRE_CANDIDATE for group in groups) == PLACES_BEHIND
    while scheduler.statistics().inbox_messages:
        scheduler.run_pass()
    elections.admit()
    assert sum(group.raft.role is RaftRole.PRE_CANDIDATE for group in groups) == len(groups)


def test_a_late_tick_is_a_host_that_is_behind() -> None:
    hosts = Hosts()
    scheduler = hosts.schedulers[0]
    hosts.clock_s = scheduler.next_tick_at + 1.5 * scheduler.config.tick_interval_s
    assert scheduler._is_behind(hosts.clock_s)


def test_other_hosts_hear_before_this_one_applies() -> None:
    """What a pass has for them does not wait for its machines: they would have nothing to do meanwhile."""
    host = BenchHost()
    group = host.create()
    heard: list[int] = []
    apply = group.machine.apply

    def look(entries: Sequence[Entry]) -> Sequence[object]:
        heard.append(len(host.wires.sent))
        return apply(entries)

    group.machine.apply = look  # type: ignore[method-assign]  # the machine as it is, watched
    host.propose(group, b"a")
    host.passes()
    host.writer.sync()
    host.scheduler.questions.ask("h2:1", "topic", b"", Answer())
    assert (heard, host.wires.sent) == ([], []), "both are left to one pass"
    host.settle()
    assert heard == [1]


def test_results_of_several_runs_may_be_a_sequence_without_slices():
    host = BenchHost()
    group = host.create()
    group.machine.apply = lambda entries: deque(entry.data for entry in entries)
    answers = []
    for payload in (b"a", b"b"):
        answers += host.propose(group, payload)
        host.passes()
    host.settle()
    assert [answer.value for answer in answers] == [b"a", b"b"]


def test_a_sequence_that_is_shorter_than_it_says_stops_only_its_group():
    class Short(deque):
        def __len__(self):
            return 1

    host = BenchHost()
    broken, other = host.create(), host.create(8)
    broken.machine.apply = lambda _: Short()
    _, answer = host.propose(broken, b"a") + host.propose(other, b"b")
    host.settle()
    assert "returned 0 results" in str(broken.failed)
    assert (other.failed, answer.error) == (None, None)


def test_settings_beyond_64_bits_work():
    names = "max_uncommitted_bytes max_host_uncommitted_bytes max_apply_bytes snapshot_interval_entries"
    host = BenchHost(election_ticks=2**62, **dict.fromkeys(names.split(), 2**70))
    alone, waiting = host.create(), host.create(8, hosts=3)
    (answer,) = host.propose(alone, b"a")
    host.settle()
    host.tick(3)
    assert (answer.told, answer.error, waiting.awake) == (True, None, False)


@pytest.mark.parametrize("source", ["another group", "forwarded"])
def test_proposals_wait_for_one_sync_though_other_hosts_keep_the_log_behind(source):
    host = BenchHost()
    led, followed = host.create(7, hosts=3), host.create(8, hosts=3)
    host.elect(led)
    host.hear(followed, 2, MessageType.HEARTBEAT, term=2)
    host.settle()
    numbers = itertools.count(1)

    def write():
        run, log = Run.of([b"other"], origin=2, sequence=next(numbers)), followed.raft.log
        if source == "forwarded":
            host.hear(led, 2, MessageType.PROP, term=led.raft.term, runs=[run])
        else:
            place = {"index": log.last_index, "log_term": log.last_term}
            host.hear(followed, 2, MessageType.APP, term=2, runs=[run.placed(log.last_index + 1, 2)], **place)
        host.passes()

    for _ in range(4):
        write()
    for _ in range(2):
        host.propose(led, b"own")
        write()
        assert led.proposals.queued
        later, host.writer.jobs = host.writer.jobs[1:], host.writer.jobs[:1]
        host.writer.sync()
        host.writer.jobs = later
        write()
        assert not led.proposals.queued
