"""A simulated host of a cluster: `Host` and `multiraft.cluster` as they are, on a simulated machine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, cast

import trio

from multiraft.cluster import Cluster, ClusterConfig, Node
from multiraft.cluster.machines import guarded, machines_of
from multiraft.errors import HostClosed
from multiraft.groups.members import Membership
from multiraft.groups.meta import GroupMeta, Origin
from multiraft.groups.proposals import Waiter
from multiraft.groups.waiters import TaskWaiter
from multiraft.host.calls import Calls
from multiraft.host.folder import Leftovers
from multiraft.host.host import Host
from multiraft.host.process import Young
from multiraft.host.recovery import Recovery
from multiraft.host.tombstones import Tombstones
from multiraft.interfaces import MachineFactory
from multiraft.scheduler.scheduler import Scheduler
from multiraft.storage.importer import Importer
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import GroupId
from tests.sim.disk import SimExecutor
from tests.sim.host import DATA_DIR, SimHost, _Incarnation
from tests.sim.machines import Chain, State
from tests.sim.world import Violation

if TYPE_CHECKING:
    from tests.sim.fleet import Fleet

HERE: Final[ContextVar[FleetHost]] = ContextVar("HERE")
"""The host that a task belongs to."""


class Answering(Chain):
    """Its answers go to other hosts."""

    def query(self, request: object) -> object:
        state = cast("State", super().query(request))
        return [state.index, state.count, state.digest]


class FleetHost(SimHost):
    """As `SimHost`; its groups are made, joined and left by `multiraft.cluster` alone.

    Attributes:
        node: What a program has of the host once `open_cluster` has yielded.
    """

    machine_type = Answering

    def __init__(self, fleet: Fleet, number: int) -> None:
        super().__init__(fleet, number)
        self.fleet = fleet
        self.node: Cluster | None = None
        self.tasks: trio.Nursery | None = None
        """Of programs that call `node`."""
        self.join: tuple[str, ...] = ()
        """What it is started with."""
        self._scope = trio.CancelScope()

    def _factory(self) -> MachineFactory:
        return machines_of(super()._factory(), guarded)

    def _create_groups(self, scheduler: Scheduler) -> None:
        """The host is up, and its tasks begin."""
        self._watch_groups(scheduler)
        self._scope = trio.CancelScope()
        assert self.fleet.nursery is not None
        self.fleet.nursery.start_soon(self._live, scheduler, self._scope)

    def _watch_groups(self, scheduler: Scheduler) -> None:
        """Tell the invariants of the members that are made and deleted here."""
        registry, invariants = self.registry, self.fleet.invariants
        create, remove = registry.create_groups, registry.remove_group

        def created(wanted: Mapping[GroupId, tuple[Membership | None, GroupMeta]], waiter: Waiter) -> None:
            create(wanted, waiter)
            for group, (membership, meta) in wanted.items():
                self.world.log(self.name, f"group {group} to be made with {meta.member_id}")
                if membership is not None:
                    self.fleet.begun(group, membership)
                elif not self._missed_the_split(group, meta):
                    invariants.it_is_somebody_new(self, group, meta.member_id)
                invariants.place(self, group, meta.member_id)

        def removed(group: GroupId, waiter: Waiter) -> None:
            copy = scheduler.groups.get(group)
            remove(group, waiter)
            self.world.log(self.name, f"group {group} to be deleted")
            if copy is not None and copy.membership.members and group not in self.fleet.merges.merged:
                invariants.nobody_needs_what_is_deleted(self, copy)
            if copy is not None and copy.meta.origin is Origin.SPLIT:
                self.departed.add((group, copy.member_id))  # the engine here does not read the file
            invariants.forget(self, group)

        vars(registry).update(create_groups=created, remove_group=removed)

    def _missed_the_split(self, group: GroupId, meta: GroupMeta) -> bool:
        """Whether it is a founder of a half that belongs here, and never was here."""
        return (
            meta.origin is Origin.SPLIT
            and self.fleet.invariants.groups[group].places.get(meta.member_id) is self
            and group not in self.journal.durable
            and (group, meta.member_id) not in self.departed
        )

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
                    async with self._running(host, config) as self.node:
                        self.world.log(self.name, "in the cluster")
                        async with trio.open_nursery() as self.tasks:
                            await trio.sleep_forever()
                except HostClosed:
                    if not (scheduler.closing or scheduler.failure):
                        raise
                    await trio.sleep_forever()

    def _running(self, host: Host, config: ClusterConfig):
        return Node(host, config).running()

    def _host(self, scheduler: Scheduler, nursery: trio.Nursery) -> Host:
        """As `open_host` makes it."""
        environment = self.environment
        transport: Any = environment.transport
        here: Any = _Here(self, nursery)
        calls = self.receiver.calls = Calls(scheduler, self.hello, transport.refusal, here)
        snapshots = cast("SnapshotFiles", environment.snapshots)
        tombstones = Tombstones(self.files, DATA_DIR)
        unknown = {*snapshots.groups()} - scheduler.groups.keys() - tombstones.groups()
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

    def stop(self, *, power_lost: bool) -> None:
        """Nothing that its tasks do on their way out reaches disk or network."""
        self._scope.cancel()
        self.node = self.tasks = None
        self.fleet.went_down(self)
        super().stop(power_lost=power_lost)

    @property
    def ready(self) -> bool:
        return self.serves and self.node is not None and self.tasks is not None


class _Here:
    """Starts tasks that belong to a host, from events that belong to nobody."""

    def __init__(self, host: FleetHost, nursery: trio.Nursery) -> None:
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
    executor = SimExecutor(_Incarnation(host))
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
