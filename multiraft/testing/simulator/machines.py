"""A simulated host of an application's state machines, which keep their data in real files.

A crash copies the data directory as the operating system has it, and the next start gets the copy. So nothing
that the old machines still buffer, commit or roll back can reach it.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from multiraft.cluster import Cluster, ClusterConfig
from multiraft.cluster.machine.machines import machines_of
from multiraft.engine.groups.guard import Abort
from multiraft.engine.host.factory import AnyFactory, opened_factory
from multiraft.engine.host.host import Host
from multiraft.interfaces import MachineFactory, Machines, StateMachine
from multiraft.testing.simulator.node import ClusterSimulation, NodeProcess
from multiraft.testing.simulator.traps import Trap

RARE_CHANCE: Final = 0.25


class _Killed(Abort):
    pass


class _Directory:
    """A `Drive`."""

    def __init__(self, parent: Path) -> None:
        self.path, self._is_saved = parent / "0", False
        self.open = ExitStack()
        self.path.mkdir(parents=True)

    def save(self) -> Path:
        following = self.path.with_name(str(int(self.path.name) + 1))
        if not self._is_saved:
            self._is_saved = True
            shutil.copytree(self.path, following, symlinks=True)
        return following

    def close(self) -> None:
        with suppress(Exception):  # a real process would not even have tried
            self.open.close()

    def crash(self, _: object, /) -> None:
        following = self.save()
        self.close()
        shutil.rmtree(self.path, ignore_errors=True)
        self.path, self._is_saved = following, False


class MachinesProcess(NodeProcess):
    """Args:
        observe: Wraps the machine of a group.

    Attributes:
        on_trap: Told where a trap has ended the host. While it is None, there are no traps.
    """

    drive: _Directory
    on_trap: Callable[[str], None] | None = None

    def __init__(
        self,
        fleet: ClusterSimulation,
        number: int,
        machines: AnyFactory,
        parent: Path,
        observe: Callable[[MachinesProcess, int, StateMachine], StateMachine],
    ) -> None:
        super().__init__(fleet, number)
        self.drive, self._machines, self._observe = _Directory(parent / self.name), machines, observe
        self._trap: Trap | None = None
        self._is_killed = self._is_in_event = False

    def _factory(self) -> MachineFactory:
        def make(group: int) -> StateMachine:
            machine = factory(group)
            return self._observe(self, group, machine) if isinstance(machine, StateMachine) else machine

        factory = self.drive.open.enter_context(opened_factory(self._machines, str(self.drive.path)))
        if isinstance(factory, Machines):
            vars(make)["batch"] = factory.batch
        return machines_of(make, lambda machine: machine)

    def start(self) -> None:
        super().start()
        assert self.scheduler is not None
        for blocking in (False, True):
            self.drive.open.callback(self.scheduler.machine_access.close_all, blocking=blocking)

    @asynccontextmanager
    async def _running(self, host: Host, config: ClusterConfig) -> AsyncIterator[Cluster]:
        async with super()._running(host, config) as self.server:
            yield self.server

    def _stopping(self) -> None:
        super()._stopping()
        self._trap = None
        for executor in self._executors:  # `stop` would begin their jobs, of which one may be half done
            executor._jobs.clear()

    def _run_pass(self) -> None:
        self._trapped(super()._run_pass)

    def when_running(self, event: Callable[[], None]) -> None:
        super().when_running(event if self.paused else partial(self._trapped, event))

    def set_trap(self) -> None:
        if self.alive and self.on_trap is not None:
            self._trap = Trap(self.drive.path, self._random, self._spring)
            if self._is_in_event:
                self._trap.watch()

    def before_rare_hook(self) -> None:
        """A trap at a random time would hardly ever meet it."""
        if self._trap is None and self._random.random() < RARE_CHANCE:
            self.set_trap()

    def _spring(self, place: str) -> None:
        if self.on_trap is not None:
            self.drive.save()  # first: the exception lets `with` and `finally` run, as no crash does
            self.on_trap(place)
            self._is_killed = True
            raise _Killed

    def _trapped(self, event: Callable[[], None]) -> None:
        if self.on_trap is None or self._is_in_event:
            event()
            return
        before, self._is_in_event = sys.gettrace(), True
        try:
            if self._trap is not None:
                self._trap.watch()
            with suppress(_Killed):
                event()
        finally:
            sys.settrace(before)
            self._is_in_event = False
        if self._is_killed:
            self._is_killed = False
            self.stop(power_lost=False)
