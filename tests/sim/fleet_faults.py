"""What goes wrong with whole clusters, beside what may happen to any hosts."""

from __future__ import annotations

import ast
import inspect
from typing import TYPE_CHECKING, Any, cast

import trio

from multiraft.cluster.control import reconciler
from multiraft.testing.simulator.node import HERE
from multiraft.testing.simulator.world import between
from multiraft.types import Role
from tests.sim.faults import Faults
from tests.sim.fleet_host import FleetHost

if TYPE_CHECKING:
    from tests.sim.fleet import Fleet

SOURCE = reconciler.__file__

PAUSE_S = 0.7
"""Between two deaths, or nothing would get anywhere."""


class FleetFaults(Faults):
    """Breaks something now and then."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._fleet = fleet
        self._actions |= {
            "lose_folder": self._lose_disk,
            "stay_away": self._stay_away,
            "lose_the_way": self._lose_the_way,
        }

    def _strike(self) -> None:
        """Not before there is a group: some faults are about one."""
        if self._fleet.group_ids:
            super()._strike()
        else:
            self._world.after(0.1, self._strike)

    def _stay_away(self) -> None:
        """Longer than anybody waits."""
        host = self._some_host()
        if host is not None:
            host.stop(power_lost=True)
            self._world.after(between(self._random, 3.0, 10.0), host.restart)

    def _lose_disk(self) -> None:
        """A host comes back at its address, with nothing. All groups can do without what it had."""
        host = self._some_host()
        if isinstance(host, FleetHost) and self._fleet.can_do_without(host):
            self._fleet.replace(host, between(self._random, 0.01, 3.0))

    def _lose_the_way(self) -> None:
        """For a while a host's table sends half of all that it is asked for somewhere else."""
        host = self._some_host()
        if not isinstance(host, FleetHost) or host.node is None:
            return
        router, right = host.node.router, host.node.router.find

        def find(key: bytes) -> Any:
            rows = sorted(router.table.groups.values(), key=lambda row: row.id)
            return self._random.choice(rows) if rows and self._random.random() < 0.5 else right(key)

        self._world.log(host.name, "loses its way")
        router.find = find  # type: ignore[method-assign]  # for a while
        self._world.after(3.0, lambda: vars(router).pop("find", None))


def awaits() -> dict[int, str]:
    """The lines of the reconciler on which it may wait, with what stands there."""
    text = inspect.getsource(reconciler)
    found: dict[int, str] = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, (ast.Await, ast.AsyncWith, ast.AsyncFor)):
            found[node.lineno] = text.splitlines()[node.lineno - 1].strip()
    return found


def waits_at(task: trio.lowlevel.Task) -> list[int]:
    """The lines of the reconciler at which a task is, the outermost first."""
    lines, coroutine = [], cast("Any", task.coro)
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None)
        if frame is not None and frame.f_code.co_filename == SOURCE:
            lines.append(frame.f_lineno)
        coroutine = getattr(coroutine, "cr_await", None)
    return lines


class Reaper(trio.abc.Instrument):
    """Kills hosts where their reconcilers wait: at once, a little later, or just as they go on.

    Each line has its turn, however seldom it is reached.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._random = fleet.world.random("reaper")
        self._deaths: dict[int, int] = {}
        self._doomed: dict[trio.lowlevel.Task, int] = {}
        self._next = PAUSE_S

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        host = task.context.get(HERE)
        if host is None or self._fleet.calm or not host.alive or self._fleet.world.now < self._next:
            return
        lines = waits_at(task)
        only = self._fleet.plan.deadly_lines
        line = next((line for line in lines if line in only - self._fleet.killed_at), None)
        if not only and lines:
            line = lines[-1]
        if line is None or not self._may_die(line):
            return
        self._deaths[line] = self._deaths.get(line, 0) + 1
        how = self._random.randrange(3)
        if how == 0:
            self._doomed[task] = line
        else:
            incarnation = host.incarnation
            delay = 0.0 if how == 1 else between(self._random, 0.0, 0.05)
            self._fleet.world.after(delay, lambda: self._kill(host, incarnation, line, "at"))

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """What the task still does in this step reaches nobody."""
        line = self._doomed.pop(task, None)
        host = task.context.get(HERE)
        if line is not None and host is not None:
            self._kill(host, host.incarnation, line, "behind")

    def _may_die(self, line: int) -> bool:
        fleet = self._fleet
        standing = sum(each.alive for each in fleet.hosts)
        if 2 * standing <= len(fleet.hosts) + 1:
            return False
        unlikely = self._random.random() >= fleet.plan.deadly / 8 ** self._deaths.get(line, 0)
        if unlikely and not fleet.plan.deadly_lines:
            return False
        self._next = fleet.world.now + PAUSE_S
        return True

    def _kill(self, host: FleetHost, incarnation: int, line: int, where: str) -> None:
        if host.alive and host.incarnation == incarnation and not self._fleet.calm:
            self._fleet.killed_at.add(line)
            self._fleet.world.log(host.name, f"dies {where} line {line} of the reconciler")
            host.stop(power_lost=self._random.random() < 0.5)
            self._fleet.world.after(between(self._random, 0.01, 2.0), host.restart)


def voters(members: Any) -> set[int]:
    return {id_ for id_, member in members.items() if member.role is Role.VOTER}
