"""docs/invariants.md: what catches each order that safety hangs on when it is turned round."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "invariants.md").read_text(encoding="utf-8")
HEAD = "| First | Then | Otherwise | Where |"

CAUGHT_BY: dict[str, str] = {
    "Sync a segment's name": "test_no_power_cut_looks_like_a_lost_end",
    "Sync the name of RocksDB's directory": "test_the_name_of_the_directory_is_synced_at_every_start",
    "Persist files added to a backup": "test_added_files_are_durable_before_the_index_lists_them",
    "Persist a backup's label": "test_restored_ranges_stay_apart",
    "Claim an attempt's stamp": "test_a_copy_of_a_refused_write_is_refused_and_its_key_stays_free",
    "Check a call's guards": "test_a_wrong_variant_is_caught",
    "Sync a range's switch": "test_functions_may_change_only_once_every_replica_has_switched_durably",
    "Repeat a deferred Redis read": "test_a_large_result_is_not_logged_and_sees_no_later_write",
    "Check that a compaction's output fits": "test_a_compaction_starts_only_if_the_remaining_rows_fit",
    "Commit a convoy": "test_no_rider_reports_anything_before_the_commit_is_known",
    "Update a moved host's address": "test_a_new_host_comes_to_an_address_that_another_has_left",
    "Listen for an existing cluster": "who_begins_alone_does_not_listen",
    "Persist a split-off state": "a_new_half_is_in_the_log_before_its_state",
    "Collect a pipeline's replies": "test_writes_of_a_client_take_effect_once_and_in_order",
    "Reroute a refused write": "test_a_returned_write_stays_ahead_when_its_range_takes_the_key_back",
    "Bar a failed write's stamp": "test_a_write_is_applied_once_and_a_failed_one_never",
    "Log the split-off group": "an_old_group_is_deleted_before_its_half_is_in_the_log",
    "Commit in the split-off group": "snapshots_overtake_new_halves",
    "Persist the freeze on all members": "a_majority_with_the_freeze_is_enough",
    "Apply up to the freeze": "groups_are_taken_in_before_they_have_caught_up",
    "Persist the merged state": "a_right_group_goes_before_the_left_state_is_durable",
    "Record the merge": "nobody_notes_what_was_taken_in",
    "Persist term and vote": "answers_before_the_sync",
    "Persist entries": "leader_counts_itself_at_once",
    "Persist a group's earlier writes": "later_responses_overtake",
    "Commit an entry of the current term": "commits_older_terms_by_counting",
    "Check a completed write's term": "test_a_report_of_an_earlier_term_proves_nothing",
    "Make an entry stable locally": "machines_are_ahead_of_their_logs",
    "Settle proposals of earlier terms": "later_proposals_overtake",
    "Sync the machine": "test_a_state_is_durable_before_its_snapshot_is_taken",
    "Sync an on-demand machine": "log_is_cut_before_the_machine_is_synced",
    "Apply a later proposal": "log_is_cut_beyond_what_the_machine_has",
    "Persist a snapshot file": "snapshot_files_are_not_synced",
    "Verify and persist a received snapshot": "test_a_transfer_goes_on_where_it_broke",
    "Record the log reset": "received_snapshot_is_not_recorded",
    "Persist relocated records": "test_whole_batches_survive_a_crash_at_every_operation",
    "Persist the backup and repaired segment": "test_the_power_fails_at_any_operation_of_a_repair",
    "Mark damaged groups": "test_the_power_fails_at_any_operation_of_a_repair",
    "Discard state durably": "test_the_state_of_a_removed_group_goes_before_its_log",
    "Finish reading a machine's snapshot": "test_stuck_snapshots_spare_other_groups",
    "Discard a replica that left": "test_a_blank_member_keeps_its_id_until_its_leftovers_are_discarded",
    "Persist that a member was removed": "test_a_removal_is_durable_before_the_members_state_is_discarded",
    "Lock the data directory": "test_a_store_is_open_only_under_the_lock",
    "Submit a group's pending records": "test_a_group_is_removed_behind_what_the_pass_has_of_it",
    "Record an initial member in `departed.json`": "test_a_group_stays_whose_removal_cannot_be_noted",
    "Take a new host id after log loss": (
        "test_a_host_whose_log_was_lost_is_another_one_wherever_its_start_is_cut"
    ),
    "Persist a peer's start id": "test_a_start_is_on_disk_before_it_counts",
    "Refuse new data": ("test_writes_stop_before_the_reserve_is_given_away_and_go_on_after_it_is_made"),
    "Recreate the reserve": ("test_writes_stop_before_the_reserve_is_given_away_and_go_on_after_it_is_made"),
    "Persist the epoch": "starts_are_counted_in_memory",
    "Handle received messages": "test_after_a_pause_what_arrived_is_heard_first",
    "Count a deferred tick": "test_a_tick_that_waited_is_no_silence_after_the_beat_that_it_waited_for",
    "Send `LEFT` or `RELEASED`": "detaches_wait_for_a_tick",
    "Register a confirmation": "reads_take_any_beat",
    "Clear attachments": "attachments_outlive_their_session",
    "Update an idle core's time": "promise_is_forgotten_at_rest",
    "Handle log and worker completions": "test_nothing_overtakes_what_the_log_and_the_workers_have_done",
    "Count overdue ticks": "lease_outlives_a_pause",
    "End a session": "sessions_that_are_over_are_asked",
    "Wait out earlier promises": "a_start_keeps_to_its_own_promise_alone",
    "Persist a promise": "test_the_longest_promise_stands_however_often_the_host_is_started",
    "Outlive old promises": "a_start_forgets_the_promise_before_it",
    "Delete a former group's snapshots": "test_snapshots_of_a_removed_group_do_not_come_back_with_its_id",
    "Match the disk to Raft's log": "closing_counts_on_what_is_not_written",
    "Persist the commit index": "changes_do_not_bring_the_commit_index",
    "Apply committed configuration changes": "test_no_campaign_while_a_committed_change_is_not_applied",
    "Apply earlier changes on the leader": "a_change_is_taken_while_another_is_unapplied",
    "Persist the active configuration's commit": (
        "test_a_configuration_that_was_in_force_is_in_force_after_a_restart"
    ),
    "Delete a removed member's data": "test_a_removed_member_votes_until_it_is_deleted",
    "Accept a snapshot in the core": "a_change_that_a_snapshot_brought_counts_again",
    "Persist an empty member": "test_nobody_is_asked_to_add_a_member_that_is_not_on_the_disk",
    "Add a member": "test_a_new_member_is_brought_up_by_a_snapshot_that_has_it_in",
    "Persist a member's binding": "test_the_first_word_counts_when_its_host_is_on_disk",
    "Finish a group's jobs and writes": "test_what_was_not_yet_on_the_disk_is_there_or_not_but_nothing_waits",
    "Close the apply batch": "state_is_captured_while_the_batch_is_open",
    "Capture the state": "capture_goes_to_the_worker",
    "Persist the log": "test_a_power_cut_at_any_moment_leaves_a_folder_that_opens",
    "Have a replacement, or see the host run a replica": (
        "test_a_rollback_finds_its_votes_after_another_host_is_lost"
    ),
    "Rebuild the state": "test_a_state_that_cannot_be_brought_back_changes_nothing",
    "Write generation, forced entry and commit": (
        "test_a_power_cut_at_any_operation_leaves_the_old_generation_or_the_new_one"
    ),
    "Verify and persist a restored file": "test_a_power_cut_at_any_operation_leaves_no_group_or_all_of_it",
    "Log the restored group": ("test_a_restored_group_is_in_the_log_before_its_machine_has_any_state"),
    "Start a read": "test_a_read_of_one_of_three_voters_needs_no_round_and_confirms_no_other",
    "Finish a restore": "test_no_query_sees_a_machine_that_is_being_restored",
    "Reach a majority of the new voters": (
        "test_no_voter_goes_unless_the_others_have_a_majority_that_is_heard"
    ),
    "Leave a joint configuration": "test_members_of_a_change_under_way_are_not_reported",
    "Inform all voters, or an up-to-date majority": "test_a_removed_copy_stays_while_a_voter_may_need_it",
    "Persist a removal's commit on a voter": "changes_under_way_count_as_done",
    "Reread the target, then reachability": "orders_are_not_looked_up_again",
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
