"""An outcome that a task can await, or that a waiter is told without a task."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from trio.lowlevel import checkpoint, wait_task_rescheduled

from multiraft.engine.groups.parked import ParkedTask
from multiraft.engine.groups.proposals import Waiter


class Later:
    """An outcome that is to come. It is told to one `Waiter`, or to a task that awaits it."""

    __slots__ = ("_error", "_known", "_value", "_waiter")

    def __init__(self) -> None:
        self._known = False
        self._value: Any = None
        self._error: Exception | None = None
        self._waiter: Waiter | None = None

    @classmethod
    def of(cls, value: Any) -> Later:
        """One that is known already."""
        later = cls()
        later.resolve(value)
        return later

    @property
    def listening(self) -> bool:
        """False once the task that waited for it was cancelled."""
        return bool(getattr(self._waiter, "listening", True))

    @property
    def is_known(self) -> bool:
        return self._known

    @property
    def is_resolved(self) -> bool:
        return self._known and self._error is None

    def resolve(self, value: Any) -> None:
        """The outcome is `value`."""
        self._known, self._value = True, value
        if self._waiter is not None:
            self._waiter.resolve(value)

    def fail(self, error: Exception) -> None:
        """There is none, but an error."""
        self._known, self._error = True, error
        if self._waiter is not None:
            self._waiter.fail(error)

    def tell(self, waiter: Waiter) -> None:
        """Have `waiter` told: at once, if the outcome is known."""
        self._waiter = waiter
        if self._error is not None:
            waiter.fail(self._error)
        elif self._known:
            waiter.resolve(self._value)

    def __await__(self) -> Generator[Any, Any, Any]:
        if self._known:
            return self._known_outcome().__await__()
        waiter = self._waiter = ParkedTask()
        return wait_task_rescheduled(waiter.abort).__await__()  # noqa: ASYNC105 - the caller awaits it

    async def _known_outcome(self) -> Any:
        await checkpoint()
        if self._error is not None:
            raise self._error
        return self._value
