"""A simulated process that runs the real `Host` and `multiraft.cluster`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from random import Random
from typing import Any, Final, Protocol, cast
from unittest.mock import patch

import trio

from multiraft.cluster import Cluster, ClusterConfig, Node
from multiraft.cluster.control import local_planner, overseer
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.engine.host import health
from multiraft.engine.host import host as host_module
from multiraft.engine.host.calls import Calls
from multiraft.engine.host.folder import Leftovers
from multiraft.engine.host.host import Host
from multiraft.engine.host.process import Young
from multiraft.engine.host.recovery import Recovery
from multiraft.engine.host.tombstones import Tombstones
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import HostClosed
from multiraft.runtime import moment
from multiraft.storage.importer import Importer
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.testing.simulator.disk import SimExecutor
from multiraft.testing.simulator.process import DATA_DIR, Incarnation, Process, Simulation
from multiraft.testing.simulator.world import Violation, World, between

HERE: Final[ContextVar[NodeProcess]] = ContextVar("HERE")
"""The host that a task belongs to."""


class ClusterSimulation(Simulation, Protocol):
    nursery: trio.Nursery | None
    boundaries: tuple[bytes, ...]


class NodeProcess(Process):
    """A host of a cluster.

    Attributes:
        node: What an application has of the host once `open_cluster` has yielded.
        tasks: For the application's tasks, which are cancelled when the process dies.
        server: What those tasks are given.
    """

    server: Any

    def __init__(self, fleet: ClusterSimulation, number: int) -> None:
        super().__init__(fleet, number)
        self.fleet = fleet
        self.node: Cluster | None = None
        self.tasks: trio.Nursery | None = None
        self.join: tuple[str, ...] = ()
        self._scope = trio.CancelScope()

    def _started(self, scheduler: Scheduler) -> None:
        self._scope = trio.CancelScope()
        assert self.fleet.nursery is not None
        self.fleet.nursery.start_soon(self._live, scheduler, self._scope)

    def _stopping(self) -> None:
        """Nothing that its tasks do on their way out reaches disk or network."""
        self._scope.cancel()
        self.node = self.tasks = None

    def _running(self, host: Host, config: ClusterConfig) -> AbstractAsyncContextManager[Cluster]:
        return Node(host, config).running()

    async def _live(self, scheduler: Scheduler, scope: trio.CancelScope) -> None:
        """What the process does, until it is killed."""
        HERE.set(self)
        with scope:
            async with trio.open_nursery() as nursery:
                config = ClusterConfig(
                    host=self.config,
                    join=self.join,
                    boundaries=self.fleet.boundaries if not self.join else (),
                    machine=self.name,
                )
                try:
                    host = self._host(scheduler, nursery)
                    async with self._running(host, config) as node:
                        # A process that was killed meanwhile must not make its successor look ready.
                        await trio.lowlevel.checkpoint_if_cancelled()
                        self.node = node
                        self.world.log(self.name, "in the cluster")
                        async with trio.open_nursery() as self.tasks:
                            await trio.sleep_forever()
                except HostClosed:
                    if not (scheduler.closing or scheduler.failure):
                        raise
                    await trio.sleep_forever()

    def _host(self, scheduler: Scheduler, nursery: trio.Nursery) -> Host:
        """As `open_host` makes it."""
        environment = self.environment
        transport: Any = environment.transport
        here: Any = _Here(self, nursery)
        calls = self.receiver.calls = Calls(scheduler, self.hello, transport, here)
        snapshots = cast("SnapshotFiles", environment.snapshots)
        departed: object = self.departed
        tombstones = departed if isinstance(departed, Tombstones) else Tombstones(self.files, DATA_DIR)
        unknown = {*snapshots.groups()} - scheduler.groups.keys() - tombstones.groups()
        unknown -= scheduler.merged.keys()
        return Host(
            self.config,
            scheduler,
            self.registry,
            Recovery(scheduler, environment, self.registry),
            cast("Any", self._store),
            transport,
            tombstones,
            Importer(self.files, snapshots),
            Leftovers(snapshots, unknown),
            Young(),
            calls,
        )

    @property
    def ready(self) -> bool:
        return self.serves and self.node is not None and self.tasks is not None


class _Here:
    """Starts tasks that belong to a host, from events that belong to nobody."""

    def __init__(self, host: NodeProcess, nursery: trio.Nursery) -> None:
        self._host = host
        self._nursery = nursery

    def start_soon(self, run: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        self._nursery.start_soon(self._run, run, arguments)

    async def _run(self, run: Callable[..., Awaitable[None]], arguments: tuple[Any, ...]) -> None:
        HERE.set(self._host)
        await run(*arguments)


async def in_simulated_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """`run_in_thread` of a host: its files are written on virtual time, and death may come in between."""
    host = HERE.get()
    executor = SimExecutor(Incarnation(host))
    host._executors.append(executor)
    waiter = TaskWaiter()

    def done(result: Any, error: BaseException | None) -> None:
        host._executors.remove(executor)
        if error is None:
            waiter.resolve(result)
        elif isinstance(error, Exception):
            waiter.fail(error)
        else:
            raise Violation(f"{function} raised {error!r}")

    executor.submit(lambda: function(*arguments), done)
    return await waiter.wait()


@contextmanager
def without_real_resources() -> Iterator[None]:
    """Keep the cluster's code away from the real disk, CPU clock and randomness."""
    with (
        patch.object(host_module, "run_in_thread", in_simulated_thread),
        patch.multiple(
            overseer, run_in_thread=in_simulated_thread, _no_room=lambda _: None, thread_time=float
        ),
        patch.object(health, "thread_time", float),
        patch.object(local_planner, "thread_time", float),
        patch.object(moment, "new_seed", Random(0).randbytes),
    ):
        yield


def simulated_threads(world: World) -> Callable[..., Awaitable[Any]]:
    """A replacement for `trio.to_thread.run_sync` that takes simulated time."""
    random = world.random("threads")

    async def run_sync(function: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
        await trio.sleep(between(random, 0.0001, 0.01))
        return function(*arguments)

    return run_sync
