"""Runs a coroutine from callbacks, without a trio task, for as long as it only waits for outcomes.

Such a coroutine may await `wait(later)`, and `gather`. Before anything else that needs trio's current task,
cancel scopes included, it awaits `in_task()`. In a task the same code runs unchanged.
"""

from __future__ import annotations

import threading
import types
from collections.abc import Awaitable, Coroutine, Generator
from typing import Any, Final

import trio

from multiraft.errors import fresh
from multiraft.groups.later import Later
from multiraft.host.unexpected import contained, log_unexpected

_TO_TASK: Final = object()


class _Current(threading.local):
    jobs: Jobs | None = None


current: Final = _Current()
"""`current.jobs` is None in a task."""


@types.coroutine
def _suspend(reason: object) -> Generator[object, Any, Any]:
    return (yield reason)


def wait(later: Later) -> Awaitable[Any]:
    return later if current.jobs is None else _suspend(later)


async def in_task() -> None:
    if current.jobs is not None:
        await _suspend(_TO_TASK)


@types.coroutine
def _rest_of(coroutine: Coroutine[Any, Any, None]) -> Generator[Any, Any, None]:
    yield from coroutine.__await__()


def begun(coroutine: Coroutine[Any, Any, None], jobs: Jobs) -> Awaitable[None] | None:
    """Run a coroutine up to `in_task()`, which must be its first wait. Returns the rest, for a task."""
    outer, current.jobs = current.jobs, jobs
    try:
        reason = coroutine.send(None)
    except StopIteration:
        return None
    finally:
        current.jobs = outer
    assert reason is _TO_TASK
    return _rest_of(coroutine)


async def _raise(error: BaseException) -> None:
    raise error


class Jobs:
    """The coroutines of one database that have no task. An `Exception` ends only its coroutine."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.waiting: dict[_Job, None] = {}

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """It runs up to its first wait before this returns."""
        job = _Job(self, coroutine)
        self.waiting[job] = None
        job.resolve(None)

    def close(self) -> None:
        """Raise `GeneratorExit` in each, where a task would get `Cancelled`."""
        while self.waiting:
            self.waiting.popitem()[0].coroutine.close()


class _Job:
    __slots__ = ("_jobs", "coroutine")

    def __init__(self, jobs: Jobs, coroutine: Coroutine[Any, Any, None]) -> None:
        self._jobs, self.coroutine = jobs, coroutine

    def fail(self, error: Exception) -> None:
        self.resolve(None, fresh(error))

    def resolve(self, value: object, error: Exception | None = None) -> None:
        jobs, outer = self._jobs, current.jobs
        if self not in jobs.waiting:
            return
        current.jobs = jobs
        try:
            reason = self.coroutine.send(value) if error is None else self.coroutine.throw(error)
            assert reason is _TO_TASK or type(reason) is Later, "in_task() is missing before a trio call"
        except StopIteration:
            reason = None
        except Exception as unexpected:
            reason = None
            log_unexpected(unexpected)
            self.coroutine.close()
        except BaseException as unexpected:
            reason = None
            jobs.nursery.start_soon(_raise, unexpected)
        finally:
            current.jobs = outer
        if type(reason) is Later:
            reason.tell(self)
            return
        del jobs.waiting[self]
        if reason is _TO_TASK:
            jobs.nursery.start_soon(contained, _rest_of, self.coroutine)
