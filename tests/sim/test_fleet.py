"""Whole clusters that hosts join: table, router and reconciler as they are, whatever happens to the hosts."""

from __future__ import annotations

from typing import Final

import attrs
import pytest

from multiraft.testing.simulator.world import Violation
from tests.sim.cluster import SimulationFailed
from tests.sim.fleet import Fleet, run_fleet, simulate_fleet
from tests.sim.fleet_faults import awaits
from tests.sim.fleet_mutants import FLEET_MUTANTS, SHOWN_BY
from tests.sim.fleet_plan import draw_fleet_plan
from tests.sim.fleet_scenes import (
    SCENES,
    FleetStage,
    a_copy_goes_that_others_united_while_its_host_was_away,
    a_half_gets_the_votes_that_its_learners_were_about_to_get,
    a_replica_that_stopped_during_a_merge_is_rebuilt,
    groups_move_and_disks_are_lost,
)

SEEDS: Final = range(3)

NEVER_THERE: Final = {
    "await trio.sleep(IDLE_S)": "a host without a directory",
    "async with trio.open_nursery() as nursery:": "it waits in the block",
    "await self._host.group(DIRECTORY).snapshot()  # the host is closing": "only a lone host does this",
}
"""Lines of the reconciler on which a host of a cluster never waits."""

LINES: Final = {line: text for line, text in awaits().items() if text not in NEVER_THERE}
PARTS: Final = 6


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_no_rule_is_broken(seed: int) -> None:
    simulate_fleet(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_hosts_restart_on_swapped_and_reused_addresses(seed):
    run_fleet(Fleet(attrs.evolve(draw_fleet_plan(seed), faults=("stale_names",))))


@pytest.mark.slow
def test_groups_unite_while_they_are_moved_and_hosts_die() -> None:
    """Not in each run: where hosts come and go all the time, some may never all be there."""
    for seed in range(3, 10):
        plan = draw_fleet_plan(seed)
        fleet = Fleet(attrs.evolve(plan, groups=max(2, plan.groups), unite_every_s=1.0, divide_every_s=0.0))
        run_fleet(fleet)
        if fleet.merges.merged:
            return
    pytest.fail("no groups have merged")


@pytest.mark.slow
@pytest.mark.mutants
def test_a_seed_replays_exactly() -> None:
    lines: list[str] = []
    first = simulate_fleet(3, sink=lines.append)
    assert simulate_fleet(3) == first
    assert len(lines) > 1000


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENES)
def test_a_scene_ends_well(name: str) -> None:
    run_fleet(FleetStage(SCENES[name]))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
def test_a_host_may_die_wherever_its_reconciler_waits(part: int) -> None:
    """kill -9 at each line: no write is lost, and every group ends where its target says."""
    lines = frozenset(sorted(LINES)[part::PARTS])
    left = lines
    for play in (
        groups_move_and_disks_are_lost,
        a_copy_goes_that_others_united_while_its_host_was_away,
        a_replica_that_stopped_during_a_merge_is_rebuilt,
        a_half_gets_the_votes_that_its_learners_were_about_to_get,
    ):
        if left:
            stage = FleetStage(play, deadly_lines=left)
            run_fleet(stage)
            left -= stage.killed_at
    assert not left, [LINES[line] for line in left]


@pytest.mark.slow
@pytest.mark.parametrize("name", FLEET_MUTANTS)
@pytest.mark.mutants
def test_a_planted_bug_is_caught(name: str) -> None:
    """By the scene that is about it, which ends well without the bug."""
    with FLEET_MUTANTS[name](), pytest.raises(SimulationFailed) as failed:
        run_fleet(FleetStage(SCENES[SHOWN_BY[name]]))
    assert isinstance(failed.value.error, Violation)
