"""docs/invariants.md: what catches each order that safety hangs on when it is turned round."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "invariants.md").read_text(encoding="utf-8")
HEAD = "| first | then | why | where |"

CAUGHT_BY: dict[str, str] = {
    "groups list a host": "test_a_new_host_comes_to_an_address_that_another_has_left",
    "others had time to say": "who_begins_alone_does_not_listen",
    "the state of a new half": "a_new_half_is_in_the_log_before_its_state",
    "all writes that a host sent": "test_writes_of_a_client_take_effect_once_and_in_their_order",
    "a write that a group refused": "test_what_follows_a_refused_write_of_its_key_comes_back_unsent",
    "a new half is in the log": "an_old_group_is_deleted_before_its_half_is_in_the_log",
    "a new half has committed": "snapshots_overtake_new_halves",
    "a group's freeze": "a_majority_with_the_freeze_is_enough",
    "a frozen group has applied": "groups_are_taken_in_before_they_have_caught_up",
    "the neighbour's state": "a_right_group_goes_before_the_left_state_is_durable",
    "that a group was taken in": "nobody_notes_what_was_taken_in",
    "term and vote durable": "answers_before_the_sync",
    "entries durable": "leader_counts_itself_at_once",
    "everything submitted before, of that group": "later_responses_overtake",
    "an entry of the leader's own term": "commits_older_terms_by_counting",
    "the write report's term checked": "test_a_report_of_an_earlier_term_proves_nothing",
    "stable here": "machines_are_ahead_of_their_logs",
    "what was proposed for an earlier term": "later_proposals_overtake",
    "a machine's `sync`": "test_a_state_is_durable_before_its_snapshot_is_taken",
    "a machine's `sync`, where": "log_is_cut_before_the_machine_is_synced",
    "a machine's last proposal": "log_is_cut_beyond_what_the_machine_has",
    "snapshot file durable": "snapshot_files_are_not_synced",
    "received snapshot durable": "test_a_transfer_goes_on_where_it_broke",
    "that recorded": "received_snapshot_is_not_recorded",
    "a copy of live records": "test_whole_batches_survive_a_crash_at_every_operation",
    "backup durable": "test_the_power_fails_at_any_operation_of_a_repair",
    "a damaged group's mark": "test_the_power_fails_at_any_operation_of_a_repair",
    "a machine's `discard`": "test_the_state_of_a_removed_group_goes_before_its_log",
    "all that a pass has gathered": "test_a_group_is_removed_behind_what_the_pass_has_of_it",
    "a removed member's id": "test_a_group_stays_whose_removal_cannot_be_noted",
    "a host whose log was lost": ("test_a_host_whose_log_was_lost_is_another_one_wherever_its_start_is_cut"),
    "that another host's start was met": "test_a_start_is_on_disk_before_it_counts",
    "what adds data is refused": (
        "test_writes_stop_before_the_reserve_is_given_away_and_go_on_after_it_is_made"
    ),
    "the reserve is there again": (
        "test_writes_stop_before_the_reserve_is_given_away_and_go_on_after_it_is_made"
    ),
    "the epoch in": "starts_are_counted_in_memory",
    "arrived messages handled": "test_after_a_pause_what_arrived_is_heard_first",
    "a tick counted that waited": "test_a_tick_that_waited_is_no_silence_after_the_beat_that_it_waited_for",
    "a member's `LEFT`": "detaches_wait_for_a_tick",
    "a heartbeat's question asked": "reads_take_any_beat",
    "a session's books emptied": "attachments_outlive_their_session",
    "a sleeping core told": "promise_is_forgotten_at_rest",
    "what the log and the workers": "test_nothing_overtakes_what_the_log_and_the_workers_have_done",
    "owed ticks counted": "lease_outlives_a_pause",
    "a session is `over`": "sessions_that_are_over_are_asked",
    "the longest promise": "a_start_keeps_to_its_own_promise_alone",
    "a promise in `host.json`": "test_the_longest_promise_stands_however_often_the_host_is_started",
    "a start has outlived": "a_start_forgets_the_promise_before_it",
    "files of a former group": "test_snapshots_of_a_removed_group_do_not_come_back_with_its_id",
    "the log on disk is raft's": "closing_counts_on_what_is_not_written",
    "the commit index durable": "changes_do_not_bring_the_commit_index",
    "configuration changes that are known": "test_no_campaign_while_a_committed_change_is_not_applied",
    "earlier configuration changes": "a_change_is_taken_while_another_is_unapplied",
    "the commit index with a": "test_a_configuration_that_was_in_force_is_in_force_after_a_restart",
    "the group's data are deleted": "test_a_removed_member_votes_until_it_is_deleted",
    "a snapshot is taken by the core": "a_change_that_a_snapshot_brought_counts_again",
    "a blank member is durable": "test_nobody_is_asked_to_add_a_member_that_is_not_on_the_disk",
    "a configuration change": "test_a_new_member_is_brought_up_by_a_snapshot_that_has_it_in",
    "a member's host id": "test_the_first_word_counts_when_its_host_is_on_disk",
    "the group's last job": "test_what_was_not_yet_on_the_disk_is_there_or_not_but_nothing_waits",
    "the batch that a machine was fed in is closed": "state_is_captured_while_the_batch_is_open",
    "a machine's state is captured": "capture_goes_to_the_worker",
    "the log is on disk up to a place": "test_a_power_cut_at_any_moment_leaves_a_folder_that_opens",
    "a group's state is brought up": "test_a_state_that_cannot_be_brought_back_changes_nothing",
    "generation, forced entry": "test_a_power_cut_at_any_operation_leaves_the_old_generation_or_the_new_one",
    "a restored group's file": "test_a_power_cut_at_any_operation_leaves_no_group_or_all_of_it",
    "a restored group is in the log": (
        "test_a_restored_group_is_in_the_log_before_its_machine_has_any_state"
    ),
    "a read has begun": "test_a_read_of_one_of_three_voters_needs_no_round_and_confirms_no_other",
    "a restore is done": "test_no_query_sees_a_machine_that_is_being_restored",
    "the voters to be have": "test_no_voter_goes_unless_the_others_have_a_majority_that_is_heard",
    "a joint change is over": "test_members_of_a_change_under_way_are_not_reported",
    "all voters know of": "test_a_removed_copy_stays_while_a_voter_may_need_it",
    "the commit index with a member's removal": "changes_under_way_count_as_done",
    "the directory's barrier": "orders_are_not_looked_up_again",
}
"""By how a row begins: a test; or a bug that is planted in the simulator, and that a test requires to be
caught."""


def rows() -> list[str]:
    """The first cell of each row."""
    table = PAGE[PAGE.index(HEAD) :].partition("\n\n")[0].splitlines()[2:]
    return [line.strip("|").split("|")[0].strip() for line in table]


@cache
def names_of_all() -> frozenset[str]:
    """Names of test functions, and of the bugs that the simulator is made to catch."""
    found: set[str] = set()
    for path in (ROOT / "tests").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        found.update(re.findall(r"^(?:async )?def (test_\w+)", text, re.MULTILINE))
        found.update(re.findall(r"^@planted\ndef (\w+)", text, re.MULTILINE))
    return frozenset(found)


@pytest.mark.parametrize("key", CAUGHT_BY)
def test_what_catches_an_order_turned_round_is_there(key: str) -> None:
    assert any(row.startswith(key) for row in rows())
    assert CAUGHT_BY[key] in names_of_all()


def test_each_order_is_held_by_something_of_its_own() -> None:
    found = [max(filter(row.startswith, CAUGHT_BY), key=len, default=row) for row in rows()]
    assert set(found) <= CAUGHT_BY.keys()
    assert len(set(found)) == len(found)
