"""Each section of docs/recovery.md has a test that follows its steps."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
PAGE = (TESTS.parent / "docs" / "recovery.md").read_text()

SCENARIOS = {
    "Recovery": ["hosts_of_a_cluster_crash_and_are_lost", "all_hosts_are_lost"],
    "A wiped host": ["hosts_of_a_cluster_crash_and_are_lost", "manually_placed_groups_are_repaired"],
    "An incomplete data directory": [
        "hosts_of_a_cluster_crash_and_are_lost",
        "folder_copied_by_half",
        "parts_of_a_data_directory_are_missing",
        "identity_lost",
        "one_of_three_has_lost_its_state",
    ],
    "A full disk": ["full_disk_beside_a_small_log"],
    "Stalled storage": ["hung_log", "hung_state_store", "host_stays_stalled"],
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
        "two_of_three_with_damaged_logs",
        "manually_placed_groups_are_repaired",
    ],
    "Checking replicas": ["replicas_differ"],
    "Repair": ["replicas_differ"],
    "A range stays frozen after a merge": [
        "range_stays_frozen_until_its_hosts_return",
        "range_stays_frozen_without_its_left_group",
    ],
    "A host keeps a replica of a group that was merged away": [
        "host_leaves_the_left_group_before_it_has_merged"
    ],
    "Both groups of a merge have lost their quorum": ["quorum_is_lost_during_a_merge"],
    "A new range lacks a replica on one host": ["range_splits_beside_a_stopped_replica"],
    "Forcing is refused because keys were dropped": ["survivor_has_keys_that_were_dropped"],
    "A host refuses to create a group after a log repair": ["manually_placed_groups_are_repaired"],
    'A replica is "not checked" because a row cannot be decoded': ["row_cannot_be_decoded"],
}
"""In tests/field/mishaps: real processes, whose logs were collected."""

IN_ONE_PROCESS = {
    "Repair": "test_a_replica_that_a_check_has_removed_is_rebuilt_by_hand",
    "A range stays frozen after a merge": (
        "test_a_frozen_group_is_forced_after_the_left_group_has_gone_without_its_keys"
    ),
    "A host keeps a replica of a group that was merged away": (
        "test_the_replica_of_a_group_that_was_merged_away_is_removed"
    ),
    "Both groups wait after a split": "test_only_the_new_group_is_forced_when_both_wait_after_a_split",
    "Keys stay locked": "test_locks_end_when_the_deciding_range_returns_or_is_forced",
    "A check finds another difference each time": (
        "test_a_check_passes_once_the_state_machine_is_deterministic"
    ),
}
"""In tests/api/test_recovery_steps.py: real hosts in the test's process, whose logs were collected."""

WITHOUT_STEPS = ["How it works", "Interrupted splits and merges", "Rare failures"]


def test_each_section_is_listed_once():
    headings = re.findall(r"^#+ (.+)", re.sub(r"(?s)```.*?```", "", PAGE), re.MULTILINE)
    assert sorted(headings) == sorted([*(SCENARIOS | IN_ONE_PROCESS), *WITHOUT_STEPS])


def test_each_listed_test_exists():
    sources = "".join(each.read_text() for each in (TESTS / "field" / "mishaps").glob("*.py"))
    scenarios = set(re.findall(r"^@mishap\(.*\)\ndef (\w+)", sources, re.MULTILINE))
    for section, names in SCENARIOS.items():
        assert names, section
        assert set(names) <= scenarios, section
    for name in IN_ONE_PROCESS.values():
        assert f"def {name}(" in (TESTS / "api" / "test_recovery_steps.py").read_text()
