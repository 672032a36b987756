"""`check_cluster`: an application's state machines and workload on a simulated cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

from multiraft.cluster import Cluster
from multiraft.engine.groups.contract import has_store
from multiraft.engine.host.factory import AnyFactory, takes_data_dir
from multiraft.errors import MultiraftError, StateMachineFailed
from multiraft.interfaces import StateMachine
from multiraft.testing.replicas import Replicas
from multiraft.testing.runs import REPLICAS, Report, Run, run_seeds
from multiraft.testing.simulator.machines import MachinesProcess
from multiraft.testing.simulator.world import Violation, World

HOSTS: Final = 4
"""One more than a range has replicas, so that ranges can move."""

Step = Callable[[Cluster], Awaitable[object]]


def check_cluster(
    machines: AnyFactory,
    workload: Callable[[Cluster, Random], Awaitable[object]],
    *,
    setup: Step | None = None,
    verify: Step | None = None,
    seeds: int | Iterable[int] = 5,
    clients: int = 4,
    seconds: float = 10.0,
    faults: Iterable[str] = ("crash", "partition", "pause", "slow_disk"),
) -> Report:
    """Run a workload on four simulated hosts through faults, while ranges move, split and merge.

    The callbacks get a `Cluster`; otherwise they and the other arguments are those of `check_database`.
    Replicas must also agree on every result and answer. For `create_range`, first call `drop_range(b"")`.

    Args:
        machines: As for `open_cluster`. Durable ones must keep their files in `data_dir`, whose path changes
            with each start. They also crash between two lines of their own code. What they have written by
            then survives, so a missing fsync is not found.

    Raises:
        AssertionError: A callback failed or hung, a machine raised, or replicas differ. Names the seed.
    """
    if not callable(machines):
        raise TypeError(f"machines must be a factory, as for open_cluster, not {machines!r}")
    report = Report(Counter(), Counter(), Counter(), [])
    make = partial(_Run, machines, report)
    return run_seeds(
        "check_cluster", make, report, (setup, workload, verify), seeds, clients, seconds, faults
    )


class _Run(Run[MachinesProcess]):
    def __init__(self, machines: AnyFactory, report: Report, world: World, faults: list[str]) -> None:
        self._machines, self._replicas = machines, Replicas(report.calls)
        self._has_files = takes_data_dir(machines)
        super().__init__(report, world, faults)
        self._watch()

    def _make_hosts(self) -> list[MachinesProcess]:
        parent = Path(self.resources.enter_context(TemporaryDirectory(prefix="multiraft-")))
        hosts = [MachinesProcess(self, n + 1, self._machines, parent, self._observe) for n in range(HOSTS)]
        for host in hosts:
            self.resources.callback(host.drive.close)
        return hosts

    def _observe(self, host: MachinesProcess, group: int, machine: StateMachine) -> StateMachine:
        if not self._has_files and has_store(machine):
            self.advice = (
                "Hosts must not share files: give the factory a parameter `data_dir` without a default"
            )
        return self._replicas.observe(host, group, machine)

    def _watch(self) -> None:
        """The cluster would rebuild a failed replica, and the workload notice nothing."""
        for host in self._hosts:
            for group in () if host.scheduler is None else host.scheduler.groups.values():
                if isinstance(group.failed, StateMachineFailed):
                    raise Violation(f"on host {host.number}, {group.failed}") from group.failed
        self.world.after(0.02, self._watch)

    def _split_keys(self, _: MachinesProcess) -> set[bytes]:
        return self._replicas.keys

    def _begin_faults(self) -> None:
        super()._begin_faults()
        self._every(2.5, lambda: self._start(self._move))
        if self._has_files and "crash" in self._faults:
            for host in self._hosts:
                host.on_trap = partial(self._trapped, host)
            self._every(1.0, lambda: self._random.choice(self._hosts).set_trap())

    async def _move(self, host: MachinesProcess) -> None:
        cluster = host.server
        if rows := [*cluster.router.table.in_order()]:
            group, hosts = self._random.choice(rows).id, self._random.sample([*cluster.hosts], REPLICAS)
            with suppress(MultiraftError):
                await cluster.move(group, hosts)
                self._note("move", f"of group {group}")

    async def _merge(self, cluster: Cluster, key: bytes) -> None:
        table = cluster.router.table
        left, right = (
            next((row for row in table.in_order() if row.key_range.end == key), None),
            table.find(key),
        )
        if left is None or right is None or not self._replicas.can_merge:
            return
        if {*(hosts := cluster.hosts_of(left.id))} == {*cluster.hosts_of(right.id)}:
            await super()._merge(cluster, key)
        elif len(hosts) == REPLICAS:
            await cluster.move(right.id, hosts)

    def _trapped(self, host: MachinesProcess, place: str) -> None:
        self._note("crash", f"of host {host.number} {place}")
        self.world.after(self._random.uniform(0.01, 0.2), host.restart)

    async def _heal(self) -> None:
        for host in self._hosts:
            host.on_trap = None
        await super()._heal()
