"""Each section of docs/recovery.md has a test that follows its steps."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
PAGE = (TESTS.parent / "docs" / "recovery.md").read_text()

SCENARIOS = {
    "Recovery": ["hosts_of_a_cluster_crash_and_are_lost"],
    "A wiped host": ["hosts_of_a_cluster_crash_and_are_lost", "manually_placed_groups_are_repaired"],
    "An incomplete data directory": [
        "hosts_of_a_cluster_crash_and_are_lost",
        "folder_copied_by_half",
        "parts_of_a_data_directory_are_missing",
        "identity_lost",
    ],
    "A full disk": ["full_disk_beside_a_small_log"],
    "Stalled storage": ["hung_log", "hung_state_store"],
    "Damaged RocksDB file": ["damaged_sst_file", "damaged_sst_file_in_a_joined_cluster"],
    "A wrong clock": ["wrong_clock"],
    "Permanent quorum loss": ["two_of_three_are_lost_for_good", "old_member_returns_after_forcing"],
    "Restoring a snapshot": ["parts_of_a_data_directory_are_missing"],
    "Reading a snapshot": ["lone_store_with_a_damaged_log", "replicas_differ"],
    "A damaged log": ["lone_store_with_a_damaged_log"],
    "Without another replica": ["lone_store_with_a_damaged_log"],
    "With other replicas": [
        "one_of_three_with_a_damaged_log",
        "one_of_three_peers_with_a_damaged_log",
        "manually_placed_groups_are_repaired",
    ],
    "Checking replicas": ["replicas_differ"],
    "Repair": ["replicas_differ"],
    "A range stays frozen after a merge": ["range_stays_frozen_until_its_hosts_return"],
    "Both groups of a merge have lost their quorum": ["quorum_is_lost_during_a_merge"],
    "A new range lacks a replica on one host": ["range_splits_beside_a_stopped_replica"],
    "Forcing is refused because keys were dropped": ["survivor_has_keys_that_were_dropped"],
    "A host refuses to create a group after a log repair": ["manually_placed_groups_are_repaired"],
    'A replica is "not checked" because a row cannot be decoded': ["row_cannot_be_decoded"],
}
"""In tests/field/mishaps: real processes, whose logs were collected."""

IN_ONE_PROCESS = {
    "A host keeps a replica of a group that was merged away": (
        "sim/test_store.py",
        "test_a_merged_replica_is_deleted_although_its_host_has_joined_the_left_group_again",
    ),
    "Keys stay locked": (
        "ranges/test_transactions.py",
        "test_locks_of_a_lost_coordinator_are_recovered_after_a_split_and_a_move",
    ),
    "Both groups wait after a split": (
        "membership/test_split_stages.py",
        "test_no_snapshot_passes_any_split_before_its_new_group_commits",
    ),
    "A check finds another difference each time": (
        "host/test_check.py",
        "test_nothing_is_removed_unless_the_same_replicas_differ_twice",
    ),
}
"""Sections without a scenario. These tests cover the mechanism, but not the operator's steps."""

WITHOUT_STEPS = ["How it works", "Interrupted splits and merges", "Rare failures"]


def test_each_section_is_listed_once():
    headings = re.findall(r"^#+ (.+)", re.sub(r"(?s)```.*?```", "", PAGE), re.MULTILINE)
    assert sorted(headings) == sorted([*SCENARIOS, *IN_ONE_PROCESS, *WITHOUT_STEPS])


def test_each_listed_test_exists():
    sources = "".join(each.read_text() for each in (TESTS / "field" / "mishaps").glob("*.py"))
    scenarios = set(re.findall(r"^@mishap\(.*\)\ndef (\w+)", sources, re.MULTILINE))
    for section, names in SCENARIOS.items():
        assert names, section
        assert set(names) <= scenarios, section
    for file, name in IN_ONE_PROCESS.values():
        assert f"def {name}(" in (TESTS / file).read_text()
