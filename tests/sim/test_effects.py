"""The forecast and the guards keep the claim of docs/spec/Effects.tla, and each of its rules is needed."""

import inspect
import re
import textwrap
from pathlib import Path

import pytest

from multiraft.ranges.machine import apply, guards
from multiraft.ranges.machine.evaluator import Evaluator
from multiraft.ranges.machine.forecast import Forecast
from multiraft.ranges.machine.machine import RangeMachine
from tests.sim.effects import SCENES, Inexact, Leader, compare_with_apply

pytestmark = [pytest.mark.slow, pytest.mark.plain]

WRONG = {
    "Version": ("chain", guards, "_hold", "keys.version(key) != version", "False"),
    "Failures": ("chain", apply, "recorded", "if guards and", "if packed and"),
    "Torn": ("chain", apply, "_note_tear", "pending.tear(keys.mark)", "pass"),
    "TornGuess": ("chain", Forecast, "refuse", "max(self.torn, self.mark)", "self.torn"),
    "SinceBase": ("lagging", guards, "_hold", "or 0) > base", "or 0) >= version"),
    "KeepBase": ("chain", Evaluator, "_entry", "forecast.base", "self._machine.mark"),
    "FoldGuards": ("lagging", Forecast, "_add_evaluated", "packed and not holds", "False"),
    "Discard": ("elections", Evaluator, "_forecast", "self._term != term", "False"),
    "Originals": ("elections", Leader, "propose_again", "[original]", "[_logged]"),
    "MergeTears": ("shapes", RangeMachine, "merge", "keys.switched or other.switched", "False"),
    "OwnMark": ("shapes", guards, "_hold", "mark != keys.mark", "False"),
    "OwnTime": ("expiry", guards, "_hold", "time != keys.time", "False"),
    "OwnIntent": ("intents", guards, "_hold", "if intent !=", "if False and intent !="),
    "Overlay": ("calm", Forecast, "fold", "in command.requests", "in ()"),
}
"""For each rule: the scene that shows it, a function, and the edit that leaves the rule out."""


@pytest.mark.parametrize("scene", SCENES)
def test_an_accepted_call_saw_what_apply_would_have_shown_it(scene, monkeypatch):
    accepted = compare_with_apply(monkeypatch)
    for seed in range(20):
        Leader(seed, scene).run()
    assert accepted["calls"] > 20


@pytest.mark.parametrize("rule", WRONG)
@pytest.mark.mutants
def test_a_wrong_variant_is_caught(rule, monkeypatch):
    scene, owner, name, right, wrong = WRONG[rule]
    real, made = getattr(owner, name), {}
    source = "from __future__ import annotations\n" + textwrap.dedent(inspect.getsource(real))
    assert source.count(right) == 1
    exec(source.replace(right, wrong), real.__globals__, made)
    monkeypatch.setattr(owner, name, made[name])
    compare_with_apply(monkeypatch)
    with pytest.raises(Inexact):  # noqa: PT012 - any of the seeds
        for seed in range(400):
            Leader(seed, scene).run()


def test_every_wrong_variant_of_the_model_is_planted():
    model = (Path(__file__).parents[2] / "docs/spec/Effects.cfg").read_text()
    assert re.findall(r"without: (\w+)", model) == [*WRONG]
