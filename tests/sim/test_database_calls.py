"""Every public call of the database, checked against a model while ranges split, merge and move."""

import pytest

from multiraft.testing.simulator.world import Violation
from tests.sim import database_history
from tests.sim.cluster import SimulationFailed
from tests.sim.database_call_mutants import PLANTED
from tests.sim.database_census import CENSUS
from tests.sim.database_tables import TABLES
from tests.sim.fleet_database import BUSY, SOLO, simulate_database
from tests.tiers import variants

pytestmark = pytest.mark.slow

EXTRAS = ((), ("feed",), (), ("clear",), (), ("lock",))


@pytest.mark.parametrize("seed", variants(range(1, 13), in_ci=range(7)))
def test_one_host_answers_like_the_model(seed):
    calls = simulate_database(seed, workloads=TABLES + EXTRAS[seed % 6], **SOLO).calls
    assert calls.keys() >= {*TABLES, "split", "merged", "refused"}


@pytest.mark.parametrize("seed", variants(range(1, 7), in_ci=[1, 3, 5]))
def test_three_hosts_answer_like_the_model_under_faults(seed):
    assert simulate_database(seed, workloads=TABLES + EXTRAS[seed % 6], **BUSY).calls["verify"]


@pytest.mark.parametrize("plan", [SOLO, BUSY], ids=["one host", "three hosts"])
@pytest.mark.parametrize("workloads", [("lock",), CENSUS], ids=["locks", "census"])
def test_locks_exclude_and_each_key_counts_once(workloads, plan):
    assert simulate_database(1, workloads=workloads, **plan).calls.keys() >= {*workloads, "split"}


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_seed_passes_with_the_plan_and_the_workloads_that_it_draws(seed):
    assert simulate_database(seed).calls


@pytest.mark.parametrize("plant", PLANTED)
@pytest.mark.mutants
def test_random_runs_catch_a_planted_bug(plant, monkeypatch):
    plant(monkeypatch)
    monkeypatch.setattr(database_history, "NODES_MAX", 10_000)  # a proof that no order exists takes long
    with pytest.raises(SimulationFailed) as failed:  # noqa: PT012 - any of the seeds
        for seed in range(1, 30):
            simulate_database(seed, workloads=PLANTED[plant], **SOLO)
    assert isinstance(failed.value.error, Violation), failed.value
