"""Exactly-once writes and transactions in the cluster simulator."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.sim.cluster import SimulationFailed
from tests.sim.database_clients import WORKLOADS
from tests.sim.database_mutants import RANDOM, SCRIPTED
from tests.sim.database_stage import WrongResult, play
from tests.sim.fleet_database import BUSY, list_workloads, simulate_database

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
ANOMALIES = ("applied twice", "applied despite", "lost write", "not serializable", "unbalanced", "miscounted")


def test_transactions_are_serializable_and_applied_once_under_faults():
    seen = Counter()
    for seed in range(13, 17):
        seen.update(simulate_database(seed, workloads=list_workloads(seed)).calls)
        seen.update(simulate_database(seed, workloads=list_workloads(seed), **BUSY).calls)
    assert min(seen[workload] for workload in WORKLOADS) > 40
    assert (+seen).keys() >= {
        "split",
        "merged",
        "moved",
        "batches lost",
        "conflicts",
        "shared",
        "recoveries",
        "cancelled",
    }


def test_connected_clients_call_leaders_despite_stale_hints():
    seen = Counter()
    for seed, changes in ((1, BUSY), (2, BUSY | {"hosts": 5})):
        seen.update(simulate_database(seed, workloads=("connected",), **changes).calls)
    assert min(seen["connected"], seen["direct"]) > 40
    assert (+seen).keys() >= {"split", "merged", "moved", "wrong hints"}


def test_backups_restore_one_moment_under_faults():
    seen = Counter()
    for seed in (6, 18, 24):
        seen.update(simulate_database(seed, workloads=(*WORKLOADS, "backup"), **BUSY).calls)
    assert seen["restored"] > 10
    assert (+seen).keys() >= {"split", "merged", "transfer"}


def test_a_host_that_applies_the_directory_late_does_not_finish_a_cancelled_move():
    assert simulate_database(1200562, workloads=list_workloads(1200562)).calls["verify"]


@pytest.mark.mutants
def test_a_seed_replays_exactly_in_another_process():
    replay = subprocess.run(
        [sys.executable, "-m", "tests.sim", "--database", "--seed", "12"],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert str(simulate_database(12)) in replay.stdout


@pytest.mark.parametrize("plant", RANDOM)
@pytest.mark.mutants
def test_random_runs_catch_a_planted_bug(plant, monkeypatch):
    plant(monkeypatch)
    options = BUSY | {"workloads": RANDOM[plant], "faults": (), "aim_every_s": 5, "fault_s": 4.0}
    with pytest.raises(SimulationFailed) as failed:  # noqa: PT012 - any of the seeds
        for seed in range(1, 30):
            simulate_database(seed, **options)
    assert str(failed.value.error).startswith(ANOMALIES), failed.value


@pytest.mark.parametrize(
    ("plant", "scene"),
    [pytest.param(plant, scene, id=f"{rule}-{plant.__name__}") for rule, plant, scene in SCRIPTED],
)
def test_a_scene_passes_only_with_its_rule(plant, scene, monkeypatch):
    play(scene)
    plant(monkeypatch)
    with pytest.raises(SimulationFailed) as failed:
        play(scene)
    assert isinstance(failed.value.error, WrongResult), failed.value


def test_every_wrong_variant_of_the_model_is_planted():
    variants = re.findall(r"without: (\w+).* -> (\w+)", (ROOT / "docs/spec/Commit.cfg").read_text())
    wanted = Counter(rule for rule, _ in variants)
    assert wanted
    assert not wanted - Counter(rule for rule, _, _ in SCRIPTED)
