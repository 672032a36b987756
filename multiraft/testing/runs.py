"""What `check_database` and `check_cluster` share: a workload on simulated hosts, under faults, by seed."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from math import inf
from random import Random
from typing import Any, Final, Generic, TypeVar
from unittest.mock import patch

import attrs
import trio

from multiraft import errors
from multiraft.cluster import Cluster
from multiraft.config import HostConfig, Unset
from multiraft.ranges import Abort, Conflict
from multiraft.testing.simulator.network import FleetNetwork
from multiraft.testing.simulator.node import NodeProcess, simulated_threads, without_real_resources
from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.tasks import run_tasks, run_until
from multiraft.testing.simulator.world import Violation, World
from multiraft.types import Role

REPLICAS: Final = 3
FAULTS: Final = {"partition": 1, "crash": 4, "pause": 1, "slow_disk": 1}
"""With their relative frequencies."""
EPOCH_S: Final = 1_700_000_000
TIMEOUT_S: Final = 120.0
"""Simulated time for a step that runs without faults."""
EXPECTED: Final = (Abort, Conflict, errors.OutcomeUnknown, errors.NoLeader, errors.ProposalDropped)

H = TypeVar("H", bound=NodeProcess)
Step = Callable[[Any], Awaitable[object]]
Workload = Callable[[Any, Random], Awaitable[object]]


@attrs.frozen
class Report:
    """What `check_database` or `check_cluster` has exercised, over all seeds.

    Attributes:
        outcomes: How calls of the workload ended: "completed", "interrupted" by a crash, or an error's name.
        faults: How many times each of the `faults` happened, and a "split", "merge" or "move".
        calls: For each function, or hook of the machine, how many times it ran.
        single_process: Always empty.
    """

    outcomes: Counter[str]
    faults: Counter[str]
    calls: Counter[str]
    single_process: list[str]


def run_seeds(
    name: str,
    make: Callable[[World, list[str]], Run[Any]],
    report: Report,
    callbacks: tuple[Step | None, Workload, Step | None],
    seeds: int | Iterable[int],
    clients: int,
    seconds: float,
    faults: Iterable[str],
) -> Report:
    seeds, kinds = [*(range(seeds) if isinstance(seeds, int) else seeds)], {*(faults or ())}
    if not seeds or clients < 1 or not 0 < seconds < inf:
        raise ValueError(f"{name} needs at least one seed, one client and a positive number of seconds")
    if not kinds <= FAULTS.keys():
        raise ValueError(f"faults must be a list of some of {sorted(FAULTS)}, not {faults!r}")
    with suppress(RuntimeError):
        trio.current_time()
        raise TypeError(f"{name} runs its own event loop: call it from a test that is not async")
    for seed in seeds:
        run = make(World(seed), [each for each in FAULTS if each in kinds])
        try:
            with (
                _quiet(),
                run.resources,
                without_real_resources(),
                patch.object(trio.to_thread, "run_sync", simulated_threads(run.world)),
            ):
                run_tasks(run.world, partial(run.main, *callbacks, clients, seconds))
        except (Exception, Violation) as error:
            problem = f"{run.phase} failed: {type(error).__name__}: {error}\n{run.advice}".strip()
            raise _failure(name, problem, seed, run.events) from error
        except BaseException as error:  # pytest.fail, for example
            error.add_note(str(_failure(name, f"in {run.phase}", seed, run.events)))
            raise
    if not report.outcomes["completed"]:
        raise _failure(name, f"no call of the workload completed: {dict(report.outcomes)}", seeds[0], [])
    return report


@contextmanager
def _quiet() -> Iterator[None]:
    """Hosts warn of the faults that are injected. That is printed only if the program has set up logging."""
    logger, handler = logging.getLogger("multiraft"), logging.NullHandler()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _failure(name: str, problem: str, seed: int, events: list[str]) -> AssertionError:
    lines = [problem, *(["Last faults:"] if events else ()), *events[-10:]]
    return AssertionError("\n".join([*lines, f"Replay seed {seed} with {name}(..., seeds=[{seed}])"]))


class Run(ABC, Generic[H]):
    """One seed."""

    latency_s, jitter_s, lossy = 0.001, 0.005, False
    advice = ""

    def __init__(self, report: Report, world: World, faults: Sequence[str]) -> None:
        self.world, self._report, self._faults, self.resources = world, report, faults, ExitStack()
        self.network = FleetNetwork(world, self, lambda *_: None)
        self.nursery: trio.Nursery | None = None
        self.boundaries: tuple[bytes, ...] = ()
        self.calm, self.phase = True, "startup"
        self.events: list[str] = []
        self._random, self._choices = world.random("faults"), world.random("workload")
        self._running = 0
        self._hosts = self._make_hosts()
        for host in self._hosts:
            host.join = () if host.number == 1 else ("h1:1",)
            host.wall_clock = self
            host.config = HostConfig(
                data_dir=DATA_DIR,
                listen=host.address,
                cluster_id="sim",
                tick_interval_s=0.05,
                election_ticks=5,
                leader_wait_s=2.0,
                snapshot_interval_entries=self._random.choice((50, Unset(10_000))),
                snapshot_keep_entries=5,
            )
            self.network.add(host)

    @abstractmethod
    def _make_hosts(self) -> list[H]: ...

    @abstractmethod
    def _split_keys(self, host: H) -> set[bytes]: ...

    def time(self) -> float:
        """The hosts' wall clock."""
        return EPOCH_S + self.world.now

    async def main(
        self, setup: Step | None, workload: Workload, verify: Step | None, clients: int, seconds: float
    ) -> None:
        async with trio.open_nursery() as self.nursery:
            await self._heal()
            await self._step("startup", self._replicate)
            await self._step("setup", setup)
            self.phase, self.calm = "workload", False
            self._every(
                0.02, lambda: self._start(self._operate, workload) if self._running < clients else None
            )
            self._begin_faults()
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
            host.resume()
            host.slow_until = 0.0
            host.restart()
        await self._until(lambda: not self._running and all(host.ready for host in self._hosts))
        await self._pass(3.0)  # for elections, and for requests that their callers have abandoned

    async def _step(self, phase: str, step: Step | None) -> None:
        async def run(host: H, step: Step) -> None:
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
        if host.tasks is not None and not host.paused:
            host.tasks.start_soon(task, host, *arguments)

    async def _operate(self, host: H, workload: Workload) -> None:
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

    def _begin_faults(self) -> None:
        self._every(0.3, lambda: self._start(self._reshape))
        if self._faults:
            self._every(1.0, self._disturb)

    async def _reshape(self, host: H) -> None:
        """Split at one of the application's keys, or undo a split."""
        if (cluster := host.node) is None:
            return
        starts = [row.key_range.start for row in cluster.router.table.in_order()][1:]
        keys = self._split_keys(host) - {b"", *starts}
        with suppress(errors.MultiraftError):
            if keys and len(starts) < self._random.randint(1, 4):
                await cluster.split(key := self._random.choice(sorted(keys)))
                self._note("split", f"at {key!r:.80}")
            elif starts:
                await self._merge(cluster, self._random.choice(starts))

    async def _merge(self, cluster: Cluster, key: bytes) -> None:
        await cluster.merge(key)
        self._note("merge", f"at {key!r:.80}")

    def _disturb(self) -> None:
        random = self._random
        host, *others = random.sample(self._hosts, len(self._hosts))
        (fault,) = random.choices(self._faults, [FAULTS[each] for each in self._faults])
        if fault != "partition" and not host.alive:
            return
        self._note(fault, f"of host {host.number}")
        if fault == "partition":
            self.network.block([pair for other in others for pair in ((host, other), (other, host))])
            self.world.after(random.uniform(0.2, 3.0), self.network.unblock_all)
        elif fault == "pause":
            host.pause(random.uniform(0.1, 2.0))
        elif fault == "slow_disk":
            host.slow_until = self.world.now + random.uniform(0.5, 3.0)
        else:
            host.stop(power_lost=random.random() < 0.5)
            self.world.after(random.uniform(0.05, 0.8), host.restart)

    async def _replicate(self, server: Any) -> None:
        """Wait until the first range has all its voters."""
        cluster: Cluster = server if isinstance(server, Cluster) else server.cluster
        (group,) = cluster.router.table.groups
        await cluster.move(group, sorted(cluster.hosts)[:REPLICAS])
        while sum(each.role is Role.VOTER for each in cluster.router.table.groups[group].members) < REPLICAS:  # noqa: ASYNC110 - simulated time
            await trio.sleep(0.1)
