"""Every simulator draws sizes and tiny budgets, and the seeds reach what the rules about costs are for."""

from collections import Counter

import pytest

from tests.sim.calls import simulate_calls
from tests.sim.cluster import SimulationFailed, simulate
from tests.sim.cost_mutants import nothing_is_kept_for_absent_members
from tests.sim.fleet import simulate_fleet
from tests.sim.fleet_database import simulate_database
from tests.sim.fleet_plan import draw_fleet_plan
from tests.sim.fleet_store import simulate_store
from tests.sim.plan import BUDGET_SEEDS, SIZED_SEEDS, TINY_BUDGETS, draw_plan, draw_plan_with_lost_disk
from tests.sim.tenants import simulate_tenants

ORDINARY = range(SIZED_SEEDS, SIZED_SEEDS + 300)


def simulate_lost_disk(seed):
    return simulate(seed, plan=draw_plan_with_lost_disk(seed))


@pytest.mark.parametrize("draw", [draw_plan, draw_fleet_plan])
def test_some_ordinary_seeds_have_a_tiny_budget_and_the_last_ones_all(draw):
    plans = [draw(seed) for seed in ORDINARY]
    assert 60 < sum(plan.tiny_budget > 0 for plan in plans) < 140
    assert {0, 8 << 30} <= {plan.state_bytes(1) for plan in plans}
    assert all(draw(BUDGET_SEEDS + seed).tiny_budget for seed in ORDINARY)


@pytest.mark.parametrize(
    "run",
    [simulate_fleet, simulate_store, simulate_database, simulate_lost_disk, simulate_calls, simulate_tenants],
)
def test_no_rule_is_broken_by_a_tiny_budget(run):
    seed = next(seed for seed in ORDINARY if draw_plan(seed).tiny_budget == min(TINY_BUDGETS))
    assert run(seed).committed > 0


@pytest.mark.mutants
def test_a_host_that_keeps_nothing_for_others_fails_many_seeds_with_outages():
    outcomes = Counter()
    for seed in [seed for seed in ORDINARY if "outage" in draw_plan(seed).faults][:16]:
        try:
            with nothing_is_kept_for_absent_members():
                simulate(seed)
        except SimulationFailed as failure:
            outcomes["gets a snapshot" in str(failure.error)] += 1
    assert outcomes[True] >= 3
    assert not outcomes[False]
