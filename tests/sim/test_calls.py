"""Seeds of the two simulators that go through the public API."""

from collections import Counter

import pytest
import trio

from multiraft.testing.simulator.tasks import run_tasks
from multiraft.testing.simulator.world import World
from tests.sim.calls import simulate_calls
from tests.sim.calls_mutants import MUTANTS
from tests.sim.cluster import SimulationFailed
from tests.sim.ending import open_run
from tests.sim.tenants import simulate_tenants
from tests.tiers import variants

SEEDS = {simulate_calls: 30, simulate_tenants: 18}
PARTS = 2
pytestmark = pytest.mark.slow


def outcomes(simulate, part):
    return sum((Counter(simulate(seed).calls) for seed in range(part, SEEDS[simulate], PARTS)), Counter())


@pytest.mark.parametrize("part", variants(range(PARTS), in_ci=[0]))
def test_hosts_and_groups_keep_their_promises(part):
    calls = outcomes(simulate_calls, part)
    writes = {"done", "dropped", "unknown", "read", "tailed", "changed", "joined", "split", "merged"}
    assert calls.keys() >= writes | {"snapshot", "force", "transfer", "check", "call", "copy refused"}


@pytest.mark.parametrize("part", variants(range(PARTS), in_ci=[0]))
def test_a_cluster_keeps_its_promises(part):
    calls = outcomes(simulate_tenants, part)
    writes = {"propose", "propose_many", "propose_keyed", "repeat", "query", "scan", "tailed"}
    assert calls.keys() >= writes | {"create", "drop", "split", "merge", "move", "drained", "configure"}
    assert calls.keys() >= {f"connected {each}" for each in writes - {"tailed"}} | {"direct"}
    assert calls.keys() >= {"backup", "per-group backup", "restore command", "restored receipts"}


@pytest.mark.parametrize("simulate", [simulate_calls, simulate_tenants])
@pytest.mark.mutants
def test_a_seed_replays_exactly(simulate):
    assert simulate(1) == simulate(1)


@pytest.mark.plain
@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.mutants
def test_a_planted_bug_is_caught(name):
    """By one of the seeds that pass without it."""
    bug, simulate, says = MUTANTS[name]
    with bug(), pytest.raises(SimulationFailed) as failed:
        list(map(simulate, range(SEEDS[simulate])))
    assert says in str(failed.value.error)


def test_a_run_ends_though_a_cleanup_waits_for_its_timeout():
    async def clean_up():
        with trio.move_on_after(5, shield=True):
            await trio.sleep_forever()

    async def live():
        async with open_run(world) as nursery:
            nursery.start_soon(clean_up)

    run_tasks(world := World(1), live)
    assert world.now == 5


def test_a_refusal_that_took_another_route_is_repeated_when_the_right_link_opens():
    assert simulate_calls(95187).calls
