"""`check_database`: an application's functions and workload on a simulated cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from copy import copy
from functools import partial
from random import Random
from typing import Any

from multiraft.ranges import Database
from multiraft.ranges.model.functions import AnyFunction, by_name
from multiraft.ranges.state.rows import KEY_AT, NUMBER
from multiraft.testing.runs import REPLICAS, Run, run_seeds
from multiraft.testing.runs import Report as Report
from multiraft.testing.simulator.database import DatabaseProcess
from multiraft.testing.simulator.world import World

Step = Callable[[Database], Awaitable[object]]
Workload = Callable[[Database, Random], Awaitable[object]]


def check_database(
    functions: Iterable[AnyFunction],
    workload: Workload,
    *,
    setup: Step | None = None,
    verify: Step | None = None,
    seeds: int | Iterable[int] = 5,
    clients: int = 4,
    seconds: float = 10.0,
    faults: Iterable[str] = ("crash", "partition"),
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
        faults: Any of "crash", "partition", "pause" and "slow_disk".

    Raises:
        AssertionError: A callback failed or hung. Names the seed.
    """
    by_name(functions := [*functions])
    report = Report(Counter(), Counter(), Counter(), [])
    make = partial(_Run, [_counted(each, report.calls) for each in functions], report)
    return run_seeds(
        "check_database", make, report, (setup, workload, verify), seeds, clients, seconds, faults
    )


def _counted(function: AnyFunction, calls: Counter[str]) -> AnyFunction:
    def run(*arguments: Any) -> Any:
        calls[function.name] += 1
        return function.run(*arguments)

    counted = copy(function)
    counted.run = run
    return counted


class _Run(Run[DatabaseProcess]):
    def __init__(self, functions: list[AnyFunction], report: Report, world: World, faults: list[str]) -> None:
        super().__init__(report, world, faults)
        for host in self._hosts:
            host.functions = functions

    def _make_hosts(self) -> list[DatabaseProcess]:
        return [DatabaseProcess(self, number + 1) for number in range(REPLICAS)]

    def _split_keys(self, host: DatabaseProcess) -> set[bytes]:
        rows = host._machines.state.iterate(b"", b"\xff")
        return {row[KEY_AT:] for row, _ in rows if row[NUMBER.size : KEY_AT] == b"k"}
