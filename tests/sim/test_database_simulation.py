"""Exactly-once writes and transactions in the cluster simulator."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.sim.cluster import SimulationFailed
from tests.sim.database_clients import WORKLOADS
from tests.sim.database_mutants import MUTANTS
from tests.sim.fleet_database import BUSY, simulate_database

pytestmark = pytest.mark.slow


def test_transactions_are_serializable_and_applied_once_under_faults():
    seen = Counter()
    for seed in range(13, 17):
        seen.update(simulate_database(seed).calls)
        seen.update(simulate_database(seed, **BUSY).calls)
    assert min(seen[workload] for workload in WORKLOADS) > 40
    assert (+seen).keys() >= {
        "split",
        "merged",
        "moved",
        "batches lost",
        "conflicts",
        "recoveries",
        "cancelled",
    }


def test_a_seed_replays_exactly_in_another_process():
    replay = subprocess.run(
        [sys.executable, "-m", "tests.sim", "--database", "--seed", "12"],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"PYTHONHASHSEED": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert str(simulate_database(12)) in replay.stdout


@pytest.mark.parametrize("plant", MUTANTS)
def test_a_planted_bug_is_caught(plant, monkeypatch):
    symptoms, options = MUTANTS[plant]
    plant(monkeypatch)
    for seed in range(1, 60, 2):  # receipts expire only with odd seeds
        try:
            simulate_database(seed, **options)
        except SimulationFailed as failed:
            if any(each in str(failed.error) for each in symptoms):
                return
    pytest.fail("no seed shows the bug")
