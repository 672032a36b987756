"""Bugs to be planted in what holds between hosts that are set differently (multiraft/agreement.py)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import attrs

from multiraft.agreement import HostSettings
from multiraft.engine.host import identity
from multiraft.engine.raft import core, terms
from multiraft.engine.raft.state import State
from multiraft.messages import Hello
from tests.sim.host_mutants import FOCUS
from tests.sim.member_mutants import SHOWN_BY
from tests.sim.mutants import planted, replaced

__all__ = ["FOCUS", "SHOWN_BY"]

SHOWN_BY |= {
    "leases_go_by_the_leaders_own_timeout": "a_lease_ends_when_members_with_shorter_timers_may_vote",
    "a_start_keeps_to_its_own_promise_alone": "a_restart_without_leases_takes_no_promise_back",
    "a_start_forgets_the_promise_before_it": "two_restarts_take_no_promise_back",
    "refused_votes_reset_timers": "who_cannot_win_keeps_nobody_from_standing",
    "versions_have_to_be_equal": "hosts_of_different_versions_understand_each_other",
    "hosts_judge_silence_by_their_own_timeout": "a_leader_that_beats_rarely_is_followed",
}


@planted
def leases_go_by_the_leaders_own_timeout() -> Iterator[None]:
    """An answer is worth what the leader itself would promise."""
    with replaced(HostSettings, "lease_ticks", lambda self, _: max(0, self.election_ticks - 3)):
        yield


@planted
def a_start_keeps_to_its_own_promise_alone() -> Iterator[None]:
    """A host that is restarted with shorter timers, or without leases, votes as soon as these allow."""
    real = HostSettings.quiet_ticks
    with replaced(HostSettings, "quiet_ticks", lambda self, _: real(self, 0)):
        yield


@planted
def a_start_forgets_the_promise_before_it() -> Iterator[None]:
    """Two restarts in a row: the second one knows of the first one's promise alone."""
    real = identity._write

    def write(files: Any, data_dir: str, new: identity.Identity, promise_us: int = 0) -> None:
        real(files, data_dir, attrs.evolve(new, promise_us=promise_us))

    with replaced(identity, "_write", write):
        yield


@planted
def hosts_judge_silence_by_their_own_timeout() -> Iterator[None]:
    """A host that beats more rarely is given up again and again."""
    with replaced(HostSettings, "patience_ticks", lambda self, _: self.election_ticks):
        yield


@planted
def refused_votes_reset_timers() -> Iterator[None]:
    """Whoever stands most often keeps the others from standing (thesis §3.4)."""
    real = terms.settle_term

    def settle(state: State, message: Any) -> bool:
        term = state.term
        found = real(state, message)
        if state.term != term:
            state.election_elapsed = 0
        return found

    with replaced(core, "settle_term", settle):
        yield


@planted
def versions_have_to_be_equal() -> Iterator[None]:
    """As if a hello named one version, and the newest."""

    def common(self: Hello, other: Hello) -> int | None:
        return self.newest if self.newest == other.newest else None

    with ExitStack() as stack:
        stack.enter_context(replaced(Hello, "common_version", common))
        yield
