"""A simulated host of `multiraft.ranges`, with its rows in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from multiraft.cluster import Cluster, ClusterConfig, Node
from multiraft.cluster.machine.machines import machines_of
from multiraft.engine.host.host import Host
from multiraft.interfaces import MachineFactory, StateMachine
from multiraft.ranges.database import Database
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.functions import AnyFunction, by_name
from multiraft.ranges.open import KIND, running
from multiraft.ranges.state.cleaner import Cleaner
from multiraft.ranges.state.shared import SharedState
from multiraft.testing.simulator.node import ClusterSimulation, NodeProcess
from multiraft.testing.simulator.rows import RowDisk
from multiraft.testing.simulator.world import between


class DatabaseProcess(NodeProcess):
    functions: Sequence[AnyFunction] = ()
    drive: RowDisk
    server: Database

    def __init__(self, fleet: ClusterSimulation, number: int) -> None:
        super().__init__(fleet, number)
        self.drive = RowDisk(self.world.random(f"{self.name}/rows"))
        self._cleaned_at = 0.0

    def _factory(self) -> MachineFactory:
        rows: Any = self.drive.rows
        cleaner = Cleaner(rows)
        vars(cleaner)["_add"] = self._clean
        self._machines = RangeMachines(lambda: SharedState(rows, cleaner), by_name(self.functions))
        return machines_of(self._machines, self._observed)

    def _observed(self, machine: StateMachine) -> StateMachine:
        return machine

    def _clean(self, job: Callable[[], None]) -> None:
        """Run the cleaner's jobs in order, and late enough for a crash or a merge to come first."""
        self._cleaned_at = max(self._cleaned_at, self.world.now) + between(self._random, 0.001, 0.5)
        self.world.at(self._cleaned_at, self._mine(job))

    @asynccontextmanager
    async def _running(self, host: Host, config: ClusterConfig) -> AsyncIterator[Cluster]:
        node = Node(host, config, KIND)
        async with node.running() as cluster, running(node, self._machines) as self.server:
            yield cluster
