"""Seeds of the simulator: every rule of invariants.py, on many short lives of whole clusters."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import attrs
import pytest

from tests.sim.cluster import SimulationFailed, simulate
from tests.sim.mutants import MUTANTS
from tests.sim.plan import BUDGET_SEEDS, draw_plan, draw_plan_with_lost_disk
from tests.tiers import variants

ROOT = Path(__file__).resolve().parents[2]
SEEDS = 128
"""Seeds that run in any case, the first CLOSELY of them in `test_the_simulator_gets_somewhere`."""
CLOSELY = 20
PARTS = 8


@pytest.mark.slow
@pytest.mark.parametrize("part", variants(range(PARTS), in_ci=range(4)))
def test_no_rule_is_broken(part: int) -> None:
    for seed in range(CLOSELY + part, SEEDS, PARTS):
        simulate(seed)


@pytest.mark.slow
def test_no_rule_is_broken_by_full_disks() -> None:
    """Plans do not draw them, as that would make other runs of all seeds."""
    for seed in range(10):
        plan = draw_plan(seed)
        simulate(seed, plan=attrs.evolve(plan, faults=(*plan.faults, "full_disk", "full_disk")))


@pytest.mark.slow
def test_no_rule_is_broken_by_a_tiny_budget() -> None:
    outcomes = [simulate(seed) for seed in range(BUDGET_SEEDS, BUDGET_SEEDS + 24)]
    assert sum(each.snapshots for each in outcomes) > 100
    assert (
        min(sum(rule in each.judged for each in outcomes) for rule in ("snapshot written", "file waits")) >= 4
    )


@pytest.mark.slow
def test_no_rule_is_broken_by_a_lost_disk_among_splits_merges_and_changes() -> None:
    calls: Counter[str] = Counter()
    for seed in range(5):
        lines: list[str] = []
        calls.update(simulate(seed, sink=lines.append, plan=draw_plan_with_lost_disk(seed)).calls)
        assert sum(line.endswith(" lost its disk") for line in lines) == 1
    assert min(calls[outcome] for outcome in ("split", "merged", "changed")) > 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.smoke), 3])
def test_a_seed_replays_exactly(seed: int) -> None:
    """The same events at the same times in the same order, to the last byte of every frame."""
    lines: list[str] = []
    first = simulate(seed, sink=lines.append)
    assert simulate(seed) == first
    assert len(lines) > 1000


def test_another_seed_is_another_run() -> None:
    assert draw_plan(1) != draw_plan(2)
    assert draw_plan(1) == draw_plan(1)


@pytest.mark.slow
def test_a_run_does_not_depend_on_the_hash_seed() -> None:
    """Sets of strings are iterated in another order in every process; nothing may come of it."""
    other = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # than that of this process
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim", "--seed", "9"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": other},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.split(" in ")[0] == str(simulate(9))


@pytest.mark.slow
def test_the_simulator_gets_somewhere() -> None:
    """Rules that nothing tests hold of themselves: things must happen, good and bad."""
    calls: Counter[str] = Counter()
    joint = joins = deleted = 0
    snapshots = terms = transfers = crashes = 0
    for seed in range(CLOSELY):
        lines: list[str] = []
        outcome = simulate(seed, sink=lines.append)
        calls.update(outcome.calls)
        snapshots += outcome.snapshots
        terms += outcome.terms
        transfers += sum(line.endswith(" arrived") for line in lines)
        joint += sum(" has members " in line and " from [" in line for line in lines)
        joins += sum("to be joined as" in line for line in lines)
        deleted += sum(line.endswith(" to be deleted") for line in lines)
        crashes += sum(line.endswith((" power lost", " killed")) for line in lines)
        assert outcome.committed > 0
    assert calls["done"] > 1000
    assert calls["read"] > 1000
    assert min(calls[outcome] for outcome in ("dropped", "unknown", "lost", "unread")) > 10
    assert min(calls[outcome] for outcome in ("changed", "change refused")) > 50
    assert min(calls[outcome] for outcome in ("split", "merged")) > 5
    assert min(snapshots, terms, crashes) > 20
    assert min(joint, joins, deleted) > 5
    assert transfers > 0


def test_a_failure_says_how_to_see_it_again() -> None:
    with MUTANTS["answers_before_the_sync"](), pytest.raises(SimulationFailed) as failed:
        simulate(0, lines=5)
    text = str(failed.value)
    assert "python -m tests.sim --seed 0 --verbose" in text
    assert "the last 5 of" in text
    assert "§3.8" in text
