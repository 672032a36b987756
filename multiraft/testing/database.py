"""`check_database`: an application's functions and workload on a simulated cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from copy import copy
from functools import partial
from math import inf
from random import Random
from typing import Any, Final
from unittest.mock import patch

import attrs
import trio

from multiraft import errors
from multiraft.config import HostConfig
from multiraft.ranges import Abort, Conflict, Database
from multiraft.ranges.model.functions import AnyFunction, by_name
from multiraft.ranges.state.rows import KEY_AT, NUMBER
from multiraft.testing.simulator.database import DatabaseProcess
from multiraft.testing.simulator.network import FleetNetwork
from multiraft.testing.simulator.node import simulated_threads, without_real_resources
from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.tasks import run_tasks, run_until
from multiraft.testing.simulator.world import Violation, World
from multiraft.types import Role

HOSTS: Final = 3
EPOCH_S: Final = 1_700_000_000
TIMEOUT_S: Final = 120.0
"""Simulated time for a step that runs without faults."""
EXPECTED: Final = (Abort, Conflict, errors.OutcomeUnknown, errors.NoLeader, errors.ProposalDropped)

Step = Callable[[Database], Awaitable[object]]
Workload = Callable[[Database, Random], Awaitable[object]]


@attrs.frozen
class Report:
    """What `check_database` has exercised, over all seeds.

    Attributes:
        outcomes: How calls of the workload ended: "completed", "interrupted" by a crash, or an error's name.
        faults: How many times a "crash", "partition", "split" or "merge" happened.
        calls: For each function, how many times it ran.
        single_process: Always empty.
    """

    outcomes: Counter[str]
    faults: Counter[str]
    calls: Counter[str]
    single_process: list[str]


def check_database(
    functions: Iterable[AnyFunction],
    workload: Workload,
    *,
    setup: Step | None = None,
    verify: Step | None = None,
    seeds: int | Iterable[int] = 5,
    clients: int = 4,
    seconds: float = 10.0,
) -> Report:
    """Run a workload on three simulated hosts through crashes, partitions, splits and merges.

    Call it from a plain function. The callbacks run under trio on a simulated clock, so they may await the
    database and trio's timers, but no real I/O. Each seed starts with an empty database.

    Args:
        functions: As for `open_database`.
        workload: `await workload(db, random)` is one operation of the application. Clients repeat it on
            random hosts. It is cancelled if its host crashes. It may raise `Abort`, `Conflict`,
            `OutcomeUnknown`, `NoLeader` and `ProposalDropped`; any other exception is a failure.
        setup: `await setup(db)` runs before the faults.
        verify: `await verify(db)` runs after them, and asserts the application's invariants.
        seeds: How many runs, or which.
        clients: The most operations that run at a time.
        seconds: Simulated time with faults in each run.

    Raises:
        AssertionError: A callback failed or hung. Names the seed.
    """
    functions, seeds = [*functions], [*(range(seeds) if isinstance(seeds, int) else seeds)]
    by_name(functions)
    if not seeds or clients < 1 or not 0 < seconds < inf:
        raise ValueError(
            "check_database needs at least one seed, one client and a positive number of seconds"
        )
    with suppress(RuntimeError):
        trio.current_time()
        raise TypeError("check_database runs its own event loop: call it from a test that is not async")
    report = Report(Counter(), Counter(), Counter(), [])
    functions = [_counted(each, report.calls) for each in functions]
    for seed in seeds:
        run = _Run(World(seed), functions, report)
        try:
            with (
                without_real_resources(),
                patch.object(trio.to_thread, "run_sync", simulated_threads(run.world)),
            ):
                run_tasks(run.world, partial(run.main, setup, workload, verify, clients, seconds))
        except (Exception, Violation) as error:
            problem = f"{run.phase} failed: {type(error).__name__}: {error}"
            raise _failure(problem, seed, run.events) from error
        except BaseException as error:  # pytest.fail, for example
            error.add_note(str(_failure(f"in {run.phase}", seed, run.events)))
            raise
    if not report.outcomes["completed"]:
        raise _failure(f"no call of the workload completed: {dict(report.outcomes)}", seeds[0], [])
    return report


def _counted(function: AnyFunction, calls: Counter[str]) -> AnyFunction:
    def run(*arguments: Any) -> Any:
        calls[function.name] += 1
        return function.run(*arguments)

    counted = copy(function)
    counted.run = run
    return counted


def _failure(problem: str, seed: int, events: list[str]) -> AssertionError:
    lines = [problem, *(["Last faults:"] if events else ()), *events[-10:]]
    return AssertionError("\n".join([*lines, f"Replay seed {seed} with check_database(..., seeds=[{seed}])"]))


class _Run:
    """One seed."""

    latency_s, jitter_s, lossy = 0.001, 0.005, False

    def __init__(self, world: World, functions: list[AnyFunction], report: Report) -> None:
        self.world, self._report = world, report
        self.network = FleetNetwork(world, self, lambda *_: None)
        self.nursery: trio.Nursery | None = None
        self.boundaries: tuple[bytes, ...] = ()
        self.calm, self.phase = True, "startup"
        self.events: list[str] = []
        self._random, self._choices = world.random("faults"), world.random("workload")
        self._running = 0
        self._hosts = [DatabaseProcess(self, number + 1) for number in range(HOSTS)]
        for host in self._hosts:
            host.functions, host.join = functions, () if host.number == 1 else ("h1:1",)
            host.wall_clock = self
            host.config = HostConfig(
                data_dir=DATA_DIR,
                listen=host.address,
                cluster_id="sim",
                tick_interval_s=0.05,
                election_ticks=5,
                leader_wait_s=2.0,
                snapshot_interval_entries=self._random.choice((50, 10_000)),
                snapshot_keep_entries=5,
            )
            self.network.add(host)

    def time(self) -> float:
        """The hosts' wall clock."""
        return EPOCH_S + self.world.now

    async def main(
        self, setup: Step | None, workload: Workload, verify: Step | None, clients: int, seconds: float
    ) -> None:
        async with trio.open_nursery() as self.nursery:
            await self._heal()
            await self._step("startup", _replicate)
            await self._step("setup", setup)
            self.phase, self.calm = "workload", False
            self._every(
                0.02, lambda: self._start(self._operate, workload) if self._running < clients else None
            )
            self._every(0.3, lambda: self._start(self._reshape))
            self._every(1.0, self._disturb)
            await self._pass(seconds)
            await self._heal()
            await self._step("verify", verify)
            self.nursery.cancel_scope.cancel()

    async def _pass(self, seconds: float) -> None:
        await run_until(self.world, self.world.now + seconds)

    async def _until(self, condition: Callable[[], bool]) -> None:
        deadline = self.world.now + TIMEOUT_S
        while not condition():
            if self.world.now >= deadline:
                raise TimeoutError(f"it did not finish within {TIMEOUT_S:g} simulated seconds without faults")
            await self._pass(0.1)

    async def _heal(self) -> None:
        self.calm = True
        self.network.unblock_all()
        for host in self._hosts:
            host.restart()
        await self._until(lambda: not self._running and all(host.ready for host in self._hosts))
        await self._pass(3.0)  # for elections, and for requests that their callers have abandoned

    async def _step(self, phase: str, step: Step | None) -> None:
        async def run(host: DatabaseProcess, step: Step) -> None:
            await step(host.server)
            done.set()

        if step is not None:
            self.phase, done = phase, trio.Event()
            self._start(run, step)
            await self._until(done.is_set)

    def _every(self, mean_s: float, action: Callable[[], object]) -> None:
        def act() -> None:
            if not self.calm:
                action()
                self._every(mean_s, action)

        self.world.after(self._random.uniform(0.1, 1.9) * mean_s, act)

    def _start(self, task: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        host = self._random.choice(self._hosts)
        if host.tasks is not None:
            host.tasks.start_soon(task, host, *arguments)

    async def _operate(self, host: DatabaseProcess, workload: Workload) -> None:
        ended, incarnation = "completed", host.incarnation
        self._running += 1
        try:
            await workload(host.server, self._choices)
        except* EXPECTED as group:
            ended = type(group.exceptions[0]).__name__
        except* errors.HostClosed:
            if host.incarnation == incarnation:
                raise
        finally:
            self._running -= 1
            self._report.outcomes[ended if host.incarnation == incarnation else "interrupted"] += 1

    def _note(self, fault: str, detail: str) -> None:
        self._report.faults[fault] += 1
        self.events.append(f"  {self.world.now:7.3f} s  {fault} {detail}")

    async def _reshape(self, host: DatabaseProcess) -> None:
        """Split at one of the application's keys, or undo a split."""
        cluster, rows = host.server.cluster, host._machines.state.iterate(b"", b"\xff")
        starts = [row.key_range.start for row in cluster.router.table.in_order()][1:]
        keys = {row[KEY_AT:] for row, _ in rows if row[NUMBER.size : KEY_AT] == b"k"} - {b"", *starts}
        with suppress(errors.MultiraftError):
            if keys and len(starts) < self._random.randint(1, 4):
                await cluster.split(key := self._random.choice(sorted(keys)))
                self._note("split", f"at {key!r:.80}")
            elif starts:
                await cluster.merge(key := self._random.choice(starts))
                self._note("merge", f"at {key!r:.80}")

    def _disturb(self) -> None:
        host, *others = self._random.sample(self._hosts, HOSTS)
        if self._random.random() < 0.2:
            self._note("partition", f"of host {host.number}")
            self.network.block([pair for other in others for pair in ((host, other), (other, host))])
            self.world.after(self._random.uniform(0.2, 3.0), self.network.unblock_all)
        elif host.alive:
            self._note("crash", f"of host {host.number}")
            host.stop(power_lost=self._random.random() < 0.5)
            self.world.after(self._random.uniform(0.05, 0.8), host.restart)


async def _replicate(db: Database) -> None:
    """Wait until every host votes in the first range."""
    (group,) = db.cluster.router.table.groups
    await db.cluster.move(group, sorted(db.cluster.hosts))
    while sum(each.role is Role.VOTER for each in db.cluster.router.table.groups[group].members) < HOSTS:  # noqa: ASYNC110 - simulated time
        await trio.sleep(0.1)
