"""The protocol that lets groups rest, scene by scene; and what each of its rules prevents."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from multiraft.engine.liveness import session_changes
from multiraft.testing.simulator.world import Violation
from tests.sim.member_scenes import power_is_cut_while_a_snapshot_replaces_a_log
from tests.sim.merge_mutants import SHOWN_BY
from tests.sim.merge_scenes import power_is_cut_while_a_half_is_taken_back
from tests.sim.mutants import MUTANTS, replaced
from tests.sim.split_scenes import a_host_is_away_while_ranges_divide, power_is_cut_while_a_group_divides
from tests.sim.witness_scenes import SCENES

CUTS_MAX = 100
"""Operations on a disk that no scene takes."""


@pytest.mark.parametrize("name", SCENES)
def test_scene(name: str) -> None:
    SCENES[name]()


PROMPT = {"followers_of_a_silent_host_elect_another"}
"""Scenes that ask who is first, which is nobody's promise: there whoever is told late comes late."""


@pytest.mark.parametrize("name", sorted(SCENES.keys() - PROMPT))
def test_scene_in_turn(name: str) -> None:
    """Groups of a session that began or ended are told one in each tick, so that most are told late."""
    with replaced(session_changes, "TURNS_TICK_MAX", 1):
        SCENES[name]()


def cuts(scene: Callable[[int], bool]) -> int:
    """Play a scene with the power cut after no operation, after one, and so on. Returns after how many it is
    over before the power is cut; from there on all runs are the same, so two of them are enough."""
    through: list[bool] = []
    while through[-2:] != [True, True]:
        assert len(through) < CUTS_MAX
        through.append(scene(len(through)))
    return through.index(True)


@pytest.mark.slow
def test_power_is_cut_at_each_step_of_a_snapshot_that_replaces_a_log() -> None:
    """What the log had there is gone, or is not yet: never a part of each."""
    assert cuts(power_is_cut_while_a_snapshot_replaces_a_log) >= 20


@pytest.mark.slow
@pytest.mark.parametrize("durable", ["memory", "lazy", "batch"])
def test_power_is_cut_at_each_step_of_a_split(durable: str) -> None:
    """Of the two halves a host has both or, for a moment, none; never one, nor a part of one."""
    scene = partial(power_is_cut_while_a_group_divides, durable=durable, blocking=durable == "batch")
    assert cuts(scene) >= 10


@pytest.mark.slow
@pytest.mark.release
def test_a_host_is_away_for_256_splits() -> None:
    a_host_is_away_while_ranges_divide(256)


@pytest.mark.slow
@pytest.mark.parametrize("durable", ["memory", "lazy", "batch"])
def test_power_is_cut_at_each_step_of_a_merge(durable: str) -> None:
    """The state of the right group is in the left one's, or it is still there by itself."""
    scene = partial(power_is_cut_while_a_half_is_taken_back, durable=durable, blocking=durable == "batch")
    assert cuts(scene) >= 10


@pytest.mark.parametrize("name", SHOWN_BY)
@pytest.mark.mutants
def test_a_rule_that_is_left_out_is_missed(name: str) -> None:
    with MUTANTS[name](), pytest.raises(Violation):
        SCENES[SHOWN_BY[name]]()
