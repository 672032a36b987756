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
from types import FrameType
from typing import Any, Final

from multiraft.cluster import Cluster, ClusterConfig
from multiraft.cluster.machine.machines import machines_of
from multiraft.groups.guard import Abort
from multiraft.host.factory import AnyFactory, opened_factory
from multiraft.host.host import Host
from multiraft.interfaces import MachineFactory, StateMachine
from multiraft.testing.simulator.node import ClusterSimulation, NodeProcess

RARE_HOOKS: Final = ("split", "merge", "restore", "discard")
HOOKS: Final = ("apply", "batch", "sync", *RARE_HOOKS)
_NOT_TRACED: Final = {*sys.stdlib_module_names, "multiraft"}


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
        trap: Asked at each line that the machines run in one of `HOOKS`. If it says so, the host dies there.
    """

    drive: _Directory
    trap: Callable[[str, FrameType], bool] | None = None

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
        self._hook = ""
        self._is_killed = False

    def _factory(self) -> MachineFactory:
        def make(group: int) -> StateMachine:
            machine = factory(group)
            return self._observe(self, group, machine) if isinstance(machine, StateMachine) else machine

        factory = self.drive.open.enter_context(opened_factory(self._machines, str(self.drive.path)))
        if hasattr(factory, "batch"):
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
        self.trap = None
        for executor in self._executors:  # `stop` would begin their jobs, of which one may be half done
            executor._jobs.clear()

    def _run_pass(self) -> None:
        self._trapped(super()._run_pass)

    def when_running(self, event: Callable[[], None]) -> None:
        super().when_running(event if self.trap is None or self.paused else partial(self._trapped, event))

    def _trapped(self, event: Callable[[], None]) -> None:
        before = sys.gettrace()
        if self.trap is None or before == self._on_call:
            event()
            return
        sys.settrace(self._on_call)
        try:
            with suppress(_Killed):
                event()
        finally:
            sys.settrace(before)
        if self._is_killed:
            self._is_killed = False
            self.stop(power_lost=False)

    def _on_call(self, frame: FrameType, *_: object) -> Any:
        name = frame.f_code.co_name
        if name == "__del__" or str(frame.f_globals.get("__name__")).partition(".")[0] in _NOT_TRACED:
            return None
        if frame.f_back is None or frame.f_back.f_trace != self._on_line:
            if name not in HOOKS:
                return None
            self._hook = self._hook if name == "batch" and self._hook else name
        return self._on_line

    def _on_line(self, frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and self.trap is not None and self.trap(self._hook, frame):
            self.drive.save()  # first: the exception lets `with` and `finally` run, as no crash does
            self._is_killed = True
            raise _Killed
        return self._on_line
