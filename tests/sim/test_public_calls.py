"""Each public call has a generator in a simulator."""

import pytest

from multiraft.cluster import Cluster
from tests.public_calls import (
    CLUSTER,
    CONNECTED,
    DATABASE,
    ENGINE,
    NOT_GENERATED,
    names_in,
    needing_generators,
    public_calls,
    recording,
)
from tests.sim.calls import simulate_calls
from tests.sim.fleet_database import simulate_database
from tests.sim.tenants import simulate_tenants

SEEDS_MAX = 40


@pytest.mark.mutants  # CI also runs these when the list of calls changes
@pytest.mark.plain  # compiled callers have no frames, and would pass for the simulator's clients
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kinds", "simulate"),
    [(ENGINE, simulate_calls), (CLUSTER + CONNECTED, simulate_tenants), (DATABASE, simulate_database)],
    ids=["engine", "cluster", "database"],
)
def test_random_seeds_make_every_public_call(kinds, simulate):
    missing = needing_generators(kinds)
    with recording(kinds, missing.discard):
        for seed in range(SEEDS_MAX):
            simulate(seed)
            if not missing:
                break
    assert sorted(missing) == [], f"no generator after {SEEDS_MAX} seeds"


def test_a_new_call_and_its_forms_need_generators(monkeypatch):
    before = needing_generators(CLUSTER)
    monkeypatch.setattr(Cluster, "append", lambda _, *, idempotency_key=None: idempotency_key, raising=False)
    assert needing_generators(CLUSTER) - before == {"Cluster.append", "Cluster.append(idempotency_key=)"}


def test_only_existing_calls_are_excused():
    assert names_in(NOT_GENERATED) <= public_calls(ENGINE + CLUSTER + DATABASE)
