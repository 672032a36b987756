"""The simulator catches known bugs, planted one at a time, and blames nothing else."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import attrs
import pytest

from multiraft.testing.simulator.world import Violation
from tests.sim.address_mutants import FOCUS
from tests.sim.call_mutants import STALE_READS
from tests.sim.cluster import Outcome, SimulationFailed, simulate
from tests.sim.cost_mutants import CASES
from tests.sim.invariants import Invariants
from tests.sim.merge_mutants import SHOWN_BY
from tests.sim.mutants import MUTANTS, replaced
from tests.sim.plan import SIZED_SEEDS, draw_plain_plan
from tests.sim.rest_mutants import BY_SEEDS

SEEDS_MAX = 100

CAUGHT_BY = {
    "starts_are_counted_in_memory": 6,
    "log_is_not_synced": 8,
    "received_files_are_deleted_with_the_old_ones": 48,
    "received_snapshot_is_not_recorded": 21,
    "commits_are_counted_by_the_members_before": 4,
    "leads_before_its_own_vote_is_durable": 18,
    "votes_for_shorter_logs": 9,
    "commits_older_terms_by_counting": 96,
    "follower_commits_all_the_leader_did": 2,
    "reads_need_no_quorum": 14,
    "forwarded_proposals_of_any_term_are_taken": 3,
    "refusal_of_a_second_copy_is_believed": 1,
    "anybodys_vote_counts": 10,
    "closing_counts_on_what_is_not_written": 4,
    "closing_forgets_queries": 2,
    "room_of_what_was_dropped_is_not_given_back": 68,
    "pagination_skips_entries": 5,
    "new_term_drops_what_is_being_applied": 5,
    "silence_wakes_nobody": 11,
    "removed_members_are_forgotten_by_a_restart": 0,
    "later_proposals_overtake": 2,
    "reads_do_not_wait_for_the_term": 25,
    "reads_do_not_wait_for_apply": 2,
    "only_the_first_piece_of_results_is_handed_out": 0,
    "what_a_core_did_itself_is_not_looked_at": 14,
    "votes_for_everybody": 0,
    "snapshot_files_are_not_synced": 14,
    "log_is_cut_before_the_machine_is_synced": 14,
    "log_is_cut_beyond_what_the_machine_has": 2,
    "capture_of_a_machine_that_is_ahead": 2,
    "machines_that_a_pass_has_no_time_for_are_forgotten": 55,
    "a_host_without_its_log_keeps_its_name": 1,
    "proposals_follow_a_freeze": 8,
    "a_lease_outlives_an_order_to_stand": 56,
    "a_state_is_replaced_under_what_waits": 6,
    "staging_members_are_promoted_at_once": 27,
    "closing_does_not_wait_for_reads": 2,
    "an_installed_snapshot_is_not_known": 37,
    "a_change_is_taken_while_another_is_unapplied": 11,
    "what_failed_is_noted_as_written": 27,
    "snapshots_bring_no_members": 35,
    "leaders_rest_and_tell_nobody": 2,
    "state_is_captured_before_it_is_durable": 12,
    "changes_do_not_bring_the_commit_index": 12,
    "state_is_captured_while_the_batch_is_open": 2,
    "wiped_hosts_are_taken_for_who_they_were": 35,
    "later_responses_overtake": 2,
    "several_voters_change_without_a_joint_configuration": 35,
    "answers_before_the_sync": 70,
    "leader_counts_itself_at_once": 94,
    "forwarded_proposals_are_taken_twice": 91,
    "old_sessions_take_back_new_words": 0,
    "follower_truncates_what_matches": 10,
    "capture_goes_to_the_worker": 2,
    "any_member_confirms_its_own_read": 3,
    "nothing_is_kept_for_absent_members": 1,
    "only_leaders_keep_what_others_lack": 2,
    "large_states_are_written_for_little_log": 1,
    "every_entry_is_worth_a_snapshot": 1,
    "all_transfers_start_at_once": 1,
    "transfers_take_all_free_space": 1,
    "files_stay_after_their_transfer": 1,
    "files_stay_after_a_crash": 13,
    "received_files_go_before_the_sync": 1,
    "leaders_never_rest": 1,
    "idle_hosts_go_on_reading_their_logs": 19,
}
"""A seed that caught it soon, to be tried first. Nothing hangs on it: when the code has changed, and what its
seeds mean, the others are tried as well. The next run here begins with the one that is found then."""


def first_seed(config: pytest.Config, name: str, shows: Callable[[int], bool]) -> int | None:
    """The first seed with which the bug shows: that of the last run here, `CAUGHT_BY`, or any other."""
    assert config.cache is not None
    place = f"planted/{name}/{shows.__name__}"
    last = config.cache.get(place, None)
    order = dict.fromkeys((CAUGHT_BY.get(name, 0) if last is None else last, *range(SEEDS_MAX)))
    found = next(filter(shows, order), None)
    config.cache.set(place, found)
    return found


def run(name: str, seed: int) -> Outcome:
    return simulate(seed, plan=attrs.evolve(draw_plain_plan(seed), **FOCUS.get(name, {})))


def breaks_a_rule(name: str, seed: int) -> bool:
    """Whether the planted bug shows. Any other way to fail than by a rule is a mutant gone wrong."""
    try:
        with MUTANTS[name]():
            run(name, seed)
    except SimulationFailed as failure:
        if not isinstance(failure.error, Violation):
            raise
        return name not in CASES or CASES[name][1] in str(failure.error)
    return False


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in SHOWN_BY or name in BY_SEEDS])
@pytest.mark.mutants
def test_a_planted_bug_is_caught(name: str, pytestconfig: pytest.Config) -> None:
    """Within `SEEDS_MAX` seeds a rule is broken; without the bug that very run breaks none."""

    def breaks(seed: int) -> bool:
        return breaks_a_rule(name, seed)

    caught = first_seed(pytestconfig, name, breaks)
    assert caught is not None
    if name in FOCUS or caught >= SIZED_SEEDS:  # else test_simulation.py runs it
        run(name, caught)


@pytest.mark.slow
@pytest.mark.parametrize("name", STALE_READS)
@pytest.mark.mutants
def test_a_stale_read_is_caught_from_the_calls_alone(name: str, pytestconfig: pytest.Config) -> None:
    """The recorded history gives it away, without the rule that looks at indexes."""

    def found(seed: int) -> bool:
        try:
            with MUTANTS[name](), replaced(Invariants, "answered", lambda *_: None):
                run(name, seed)
        except SimulationFailed as failure:
            return "not linearizable: nothing explains read" in str(failure.error)
        return False

    assert first_seed(pytestconfig, name, found) is not None


def test_mutants_leave_nothing_behind() -> None:
    """A planted bug is gone when its context ends, or later tests would test something else."""
    clean = partial(simulate, 2)
    before = clean()
    for mutant in MUTANTS.values():
        with mutant():
            pass
    assert clean() == before
