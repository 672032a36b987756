"""Scenes for hosts that are set differently: docs/liveness.md says what holds. See scenes.py.

A is the leader, with leases, and cut off from B and C; or it beats more rarely than they would wait for.
"""

from __future__ import annotations

from typing import Any

from tests.sim.member_scenes import SCENES
from tests.sim.scenes import LOOSE, _require
from tests.sim.stage import Stage

__all__ = ["SCENES"]

LEASING: dict[str, Any] = {"lease": True, "election_ticks": 50}
SHORT: dict[str, Any] = {"election_ticks": 5}


def a_lease_ends_when_members_with_shorter_timers_may_vote() -> None:
    """B and C have a tenth of A's election timeout. They elect another while A would still have its lease."""
    stage = Stage(**LEASING)
    a, b, c = stage.cast()
    for host in (b, c):
        stage.restart(host, **SHORT)
        stage.run(6.0)  # its promise from before is over
        stage.until(stage.at_rest)
    _require(stage.leads(a), "nobody stood against a leader that all hear")
    stage.part(a, b)
    stage.part(a, c)
    stage.end_session(b, a)
    stage.until(lambda: stage.leads(b), 3.0)
    stage.write(b)
    stage.read(a)
    stage.run(0.1)
    stage.let_go((a, b), (b, a), (a, c), (c, a))
    stage.finish_reads()


def a_commit_may_be_on_its_way_for_as_long_as_the_session_lasts() -> None:
    """A tells B of a commit and rests. Their session has B's election timeout, which is ten times A's."""
    stage = Stage(**SHORT)
    a, b, _ = stage.cast()
    stage.restart(b, election_ticks=50)
    stage.run(1.0)
    stage.until(stage.at_rest)
    leader, follower = stage.group(a), stage.group(b)
    stage.write(a)
    stage.until(lambda: leader.raft.progress[follower.member_id].match == leader.raft.last_index)
    stage.part(a, b)
    stage.run(6 * stage.election_s)
    assert not leader.awake
    assert follower.raft.committed < leader.raft.committed
    stage.let_go((a, b), (b, a))
    stage.until(lambda: follower.raft.committed == leader.raft.committed, 0.1)


def _restarted_behind_a_lease(times: int, **settings: Any) -> None:
    stage = Stage(**LEASING)
    a, b, c = stage.cast()
    stage.run(0.5)  # beats are answered: A has its lease
    stage.part(a, b)
    stage.part(a, c)
    for _ in range(times):
        for host in (b, c):
            stage.restart(host, **settings)
        stage.run(0.05)
    stage.cluster.clients.propose(b, 1)
    stage.run(3.0)
    stage.read(a)
    stage.run(0.1)
    stage.let_go((a, b), (b, a), (a, c), (c, a))
    stage.finish_reads()


def a_restart_with_shorter_timers_takes_no_promise_back() -> None:
    """B and C forget A, and would elect another within its lease."""
    _restarted_behind_a_lease(1, **SHORT)


def a_restart_without_leases_takes_no_promise_back() -> None:
    """Nor do they when they are told to have no leases any more."""
    _restarted_behind_a_lease(1, **SHORT, lease=False, check_quorum=False)


def two_restarts_take_no_promise_back() -> None:
    """The second one finds what the first one promised, and what that found."""
    _restarted_behind_a_lease(2, **SHORT)


def a_leader_that_beats_rarely_is_followed() -> None:
    """A beats every two seconds, and B waits for half a second."""
    stage = Stage(election_ticks=50, heartbeat_ticks=20)
    a, b, _ = stage.cast()
    stage.restart(b, **SHORT, heartbeat_ticks=1)
    stage.run(5.0)
    term = stage.term()
    for _ in range(80):  # B would attach again at each heartbeat, so one look is not enough
        stage.run(0.25)
        _require(stage.group(b).attached_to is not None, "B follows it")
    _require(stage.term() == term and stage.leads(a), "nobody stood against a leader that all hear")


def hosts_of_different_versions_understand_each_other() -> None:
    """B has been started once more than the others, which gives it another version here."""
    stage = Stage()
    a, b, _ = stage.cast()
    stage.restart(b)
    stage.write(a)
    stage.until(lambda: stage.group(b).applied == stage.group(a).applied)
    stage.write(b)


def who_cannot_win_keeps_nobody_from_standing() -> None:
    """C stands ten times as often as B, and lacks an entry (thesis §3.4)."""
    stage = Stage(**LOOSE, election_ticks=50)
    a, b, c = stage.cast()
    stage.cut_off(c)
    stage.write(a)
    stage.restart(c, **SHORT)
    a.stop(power_lost=False)
    stage.let_go((b, c), (c, b))
    stage.until(lambda: stage.leads(b), 4 * stage.election_s)


SCENES |= {
    scene.__name__: scene
    for scene in (
        a_lease_ends_when_members_with_shorter_timers_may_vote,
        a_commit_may_be_on_its_way_for_as_long_as_the_session_lasts,
        a_restart_with_shorter_timers_takes_no_promise_back,
        a_restart_without_leases_takes_no_promise_back,
        two_restarts_take_no_promise_back,
        a_leader_that_beats_rarely_is_followed,
        hosts_of_different_versions_understand_each_other,
        who_cannot_win_keeps_nobody_from_standing,
    )
}
