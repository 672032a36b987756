"""Seeds of the two simulators that go through the public API."""

from collections import Counter

import pytest

from tests.sim.calls import simulate_calls
from tests.sim.tenants import simulate_tenants

PARTS = 3
pytestmark = pytest.mark.slow


def outcomes(simulate, seeds):
    return sum((Counter(simulate(seed).calls) for seed in seeds), Counter())


@pytest.mark.parametrize("part", range(PARTS))
def test_hosts_and_groups_keep_their_promises(part):
    calls = outcomes(simulate_calls, range(part, 75, PARTS))
    writes = {"done", "dropped", "unknown", "read", "tailed", "changed", "joined", "split", "merged"}
    assert calls.keys() >= writes | {"snapshot", "force", "transfer", "check", "call", "copy refused"}


@pytest.mark.parametrize("part", range(PARTS))
def test_a_cluster_keeps_its_promises(part):
    calls = outcomes(simulate_tenants, range(part, 45, PARTS))
    writes = {"propose", "propose_many", "propose_keyed", "repeat", "query", "scan", "tailed"}
    assert calls.keys() >= writes | {"create", "drop", "split", "merge", "move", "drained", "configure"}


@pytest.mark.parametrize("simulate", [simulate_calls, simulate_tenants])
def test_a_seed_replays_exactly(simulate):
    assert simulate(1) == simulate(1)
