"""The waiter of a trio task. It is compiled, because every `propose` makes one."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Generator
from typing import Any

import outcome
from trio import current_effective_deadline, current_time
from trio.lowlevel import Abort, Task, current_task, reschedule

from multiraft.errors import fresh


class ParkedTask:
    """The current task, about to wait. Waking one costs 2 µs, so nothing is woken twice for one result.

    It is also what trio hands to its task, the `Outcome` of waiting: an object less for each write.
    """

    __slots__ = ("_result", "_task", "times")

    def __init__(self) -> None:
        self._task: Task | None = current_task()
        self.times: tuple[float, float] | None = None
        """When it began and its deadline, in trio's time, if it may have to wait for admission."""

    def note_deadline(self) -> None:
        self.times = current_time(), current_effective_deadline()

    @property
    def listening(self) -> bool:
        """Whether its task still waits: it was neither woken nor cancelled."""
        return self._task is not None

    def abort(self, _: object) -> Abort:
        """The task is cancelled: nobody listens to the outcome any more."""
        self._task = None
        return Abort.SUCCEEDED

    def resolve(self, value: object) -> None:
        if (task := self._task) is not None:
            self._task = None
            self._result = value
            reschedule(task, self)  # type: ignore[arg-type]  # registered below

    def fail(self, error: Exception) -> None:
        if (task := self._task) is not None:
            self._task = None
            reschedule(task, outcome.Error(fresh(error)))

    # --- as an outcome -------------------------------------------------------------------------

    def unwrap(self) -> object:
        return self._result

    def send(self, gen: Generator[Any, object, object]) -> object:
        return gen.send(self._result)

    def asend(self, agen: AsyncGenerator[Any, object]) -> Awaitable[object]:
        return agen.asend(self._result)


outcome.Outcome.register(ParkedTask)
