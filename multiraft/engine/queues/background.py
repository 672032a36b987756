"""Background work on snapshots and files, arranged so that one group's long job delays no other for long.

One machine's jobs run in order, on whichever thread. So its files are pruned after they are written, and it
is discarded and closed after its snapshot was read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Final

from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.machine_pool import Done, MachinePool
from multiraft.interfaces import Executor, StateMachine

THREADS_MAX: Final = 8
"""Jobs in progress in each of the two queues of `Background`."""
PATIENCE_S: Final = 0.25


def has_room(began: Collection[float], now: float, usual: int, most: int) -> bool:
    """Whether another job may begin beside those that began at these times.

    Beyond `usual`, only if all of them are slow, and each further one waits twice as long. So a few stuck
    jobs block nobody, while many that are merely large do not all take memory and processor time at once.
    """
    beyond = len(began) - usual
    return beyond < 0 or (len(began) < most and now - max(began) >= PATIENCE_S * 2**beyond)


class _Overtaking:
    """An `Executor` that runs one job at a time, and more only beside slow ones."""

    def __init__(self, host: HostState) -> None:
        self._host = host
        self.waiting: deque[tuple[Callable[[], object], Done]] = deque()
        self._began: dict[object, float] = {}

    def submit(self, job: Callable[[], object], done: Done) -> None:
        self.waiting.append((job, done))
        self.start()

    def start(self) -> None:
        while self.waiting:
            now = self._host.ticks * self._host.config.tick_interval_s
            if not has_room(self._began.values(), now, 1, THREADS_MAX):
                return
            (job, done), token = self.waiting.popleft(), object()
            self._began[token] = now
            self._host.long_executor.submit(job, partial(self._finished, token, done))

    def _finished(self, token: object, done: Done, result: Any, error: BaseException | None) -> None:
        del self._began[token]
        done(result, error)
        self.start()


class Background:
    """Used only from the host's thread. Its callers bound the queues: a few jobs per group."""

    def __init__(self, host: HostState) -> None:
        self._host = host
        self._order = MachinePool(None, shared=False)
        self.long = _Overtaking(host)
        """For jobs that read a group's whole state."""
        self.stores = _Overtaking(host)
        """For syncs, restores and discards. Apart, so that removing a group waits for no other's snapshot."""

    def run(self, machine: StateMachine, job: Callable[[], object], done: Done, on: Executor) -> None:
        """Run `job` on an executor, after the earlier jobs of this machine."""
        self._order.submit([machine], job, done, on)

    def at_files(self, machine: StateMachine, job: Callable[[], object], done: Done) -> None:
        """For a short job that calls no hook."""
        self.run(machine, job, done, self._host.file_executor)

    def at_files_of(self, machines: Sequence[StateMachine], job: Callable[[], object], done: Done) -> None:
        """For a longer job that calls no hook, at the files of several machines."""
        self._order.submit(machines, job, done, self._host.long_executor)
