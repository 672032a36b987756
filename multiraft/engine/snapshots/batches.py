"""Writes the files of the log's budget, many in one job."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import attrs

from multiraft.engine.groups.host_state import HostState
from multiraft.engine.queues.background import Background
from multiraft.interfaces import CapturedState, SnapshotFile, SnapshotStore, StateMachine

FILES_MAX: Final = 16
"""In one job. All are open at once."""
JOBS_MAX: Final = 4
"""A job mostly waits, for the disk or for Python's global lock, so one alone falls behind a busy host."""

Written = Callable[[SnapshotFile | None, BaseException | None], None]


@attrs.frozen
class _Waiting:
    machine: StateMachine
    state: CapturedState
    done: Written


class FileBatches:
    """A host may need hundreds of files a second, which a job and a round of syncs for each cannot deliver.

    The chunks are in memory, so no job runs a machine's code. The budget bounds what waits here.
    """

    def __init__(self, host: HostState, store: SnapshotStore, background: Background) -> None:
        self._host = host
        self._store = store
        self._background = background
        self._waiting: deque[_Waiting] = deque()
        self._jobs = 0

    def write(self, machine: StateMachine, state: CapturedState, done: Written) -> None:
        if not self._waiting:
            self._host.call_soon(self._start)  # by then the others of this pass are here
        self._waiting.append(_Waiting(machine, state, done))

    def forget(self, machine: StateMachine) -> None:
        """Its group has stopped. A file that came after the group's removal would be left behind."""
        self._waiting = deque(each for each in self._waiting if each.machine is not machine)

    def _start(self) -> None:
        while self._waiting and self._jobs < JOBS_MAX:
            batch = [self._waiting.popleft() for _ in range(min(FILES_MAX, len(self._waiting)))]
            self._jobs += 1
            job = partial(self._store.write_for_budget, [each.state for each in batch])
            self._background.at_files_of([each.machine for each in batch], job, partial(self._done, batch))

    def _done(
        self, batch: list[_Waiting], results: list[SnapshotFile | OSError] | None, error: BaseException | None
    ) -> None:
        self._jobs -= 1
        for number, each in enumerate(batch):
            result = error if results is None else results[number]
            if isinstance(result, SnapshotFile):
                each.done(result, None)
            else:
                each.done(None, result)
        self._start()
