"""Tasks of trio on virtual time: they run between the simulation's events, and take none of it.

So code that awaits runs as it is. One seed still decides everything: which task is first, and every number
that the code under test draws by itself.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import TypeVar
from unittest.mock import patch

import trio
from trio._core import _run  # trio has no public way to make the order of tasks repeatable
from trio.testing import wait_all_tasks_blocked

from multiraft.libraries import require_internals
from multiraft.testing.simulator.world import World

require_internals("trio", _run, "_ALLOW_DETERMINISTIC_SCHEDULING", "_r", "GLOBAL_RUN_CONTEXT")
require_internals("trio", _run.Runner, "runq")

T = TypeVar("T")

HAIR_S = 1e-9
"""Behind a deadline, where it has certainly passed."""


class WorldClock(trio.abc.Clock):
    """The simulation's time. It stands still while tasks run."""

    def __init__(self, world: World) -> None:
        self._world = world

    def start_clock(self) -> None:
        """It began with the simulation."""

    def current_time(self) -> float:
        return self._world.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return 0.0 if deadline <= self._world.now else inf


@contextmanager
def repeatable(world: World) -> Iterator[None]:
    """What tasks draw by themselves comes from the seed, and so does their order."""
    drawn = world.random("drawn")
    before = random.getstate()
    random.seed(drawn.getrandbits(64))
    with (
        patch.multiple(_run, _ALLOW_DETERMINISTIC_SCHEDULING=True, _r=world.random("order of tasks")),
        patch.object(random, "SystemRandom", lambda: drawn),
    ):
        try:
            yield
        finally:
            random.setstate(before)


def run_tasks(world: World, main: Callable[[], Awaitable[T]], *instruments: trio.abc.Instrument) -> T:
    """Run `main`, which calls `run_until` for time to pass. Exceptions come without their groups."""
    with repeatable(world):
        try:
            return trio.run(main, clock=WorldClock(world), instruments=instruments)
        except BaseExceptionGroup as group:
            error: BaseException = group
            while isinstance(error, BaseExceptionGroup):
                # A broken rule may come with the errors that it brought about.
                error = min(error.exceptions, key=lambda each: isinstance(each, Exception))
            raise error from error.__cause__


async def run_until(world: World, time: float, stop: Callable[[], bool] | None = None) -> bool:
    """Run events and tasks up to `time`, or until `stop` says so. True: it did."""
    while True:
        await wait_all_tasks_blocked()
        if stop is not None and stop():
            return True
        due = world.now + trio.lowlevel.current_statistics().seconds_to_next_deadline
        until = min(time, due)
        if world.run_until(until, _has_runnable if stop is None else lambda: _has_runnable() or stop()):
            continue
        if due > time:
            return False
        world.run_until(min(time, due + HAIR_S), _has_runnable)


def _has_runnable() -> bool:
    """`current_statistics` says so, too, and makes two objects for it: this is asked after each event."""
    return bool(_run.GLOBAL_RUN_CONTEXT.runner.runq)
