"""The key-value store in the cluster simulator."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from multiraft.testing.simulator.world import Violation
from tests.sim import store_glue
from tests.sim.cluster import SimulationFailed
from tests.sim.fleet_store import simulate_store

pytestmark = pytest.mark.slow


def test_commands_are_linearizable_and_ordered_while_ranges_change_and_hosts_crash():
    seen = sum((Counter(simulate_store(seed).calls) for seed in (0, 2, 4, 6, 7)), Counter())
    assert seen["done"] > 1000
    assert seen.keys() >= {"split", "merged", "moved", "batches lost"}


@pytest.mark.mutants
def test_a_seed_replays_exactly_in_another_process():
    """That process hashes bytes differently, so this also catches an order that comes from a set."""
    replay = subprocess.run(
        [sys.executable, "-m", "tests.sim", "--store", "--seed", "1"],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"PYTHONHASHSEED": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert str(simulate_store(1)) in replay.stdout


@pytest.mark.parametrize(
    ("plant", "symptoms"),
    [
        (store_glue.sync_does_nothing, ("SnapshotInvalid", "not linearizable", "pipeline order")),
        (store_glue.ranges_accept_any_key, ("not linearizable", "pipeline order", "all replicas are equal")),
        (store_glue.queued_requests_are_reversed, ("pipeline order",)),
    ],
)
@pytest.mark.mutants
def test_a_planted_bug_is_caught(plant, symptoms, monkeypatch):
    plant(monkeypatch)
    for seed in range(4, 40):
        try:
            simulate_store(seed)
        except SimulationFailed as failed:
            if isinstance(failed.error, Violation) and any(each in str(failed.error) for each in symptoms):
                return
            raise
    pytest.fail("no seed shows the bug")


@pytest.mark.slow
def test_a_merged_replica_is_deleted_although_its_host_has_joined_the_left_group_again():
    assert simulate_store(95154).calls["merged"]
