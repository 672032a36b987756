"""Running things concurrently, with plain exceptions instead of exception groups."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, Final, TypeVar, TypeVarTuple

import trio

from multiraft.errors import HostClosed, MultiraftError, OutcomeUnknown
from multiraft.host.unexpected import contained, log_unexpected
from multiraft.ranges.requests.partial_reads import PartialReads
from multiraft.runtime.shares import Lines, Places
from multiraft.types import GroupId

A = TypeVar("A")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")

PARALLEL_MAX: Final = 256
READERS_MAX: Final = 2
FUNCTIONS_MAX: Final = 4
"""Threads for slow functions. They are apart, so that a runaway one holds up no scan or expiry. While
they are all in use, each range can have one of as many more."""
HEAD_START_S: Final = 0.5
"""How long a slow function waits for the one before it. Each can hold tens of megabytes."""


async def gather(run: Callable[[A], Awaitable[R]], arguments: Sequence[A]) -> list[R]:
    """Return `run(argument)` for each argument.

    After an error no further one starts, but those in progress finish. "May be applied" wins among errors.
    """
    if len(arguments) == 1:
        return [await run(arguments[0])]
    results: dict[int, R] = {}
    errors: list[Exception] = []
    todo = enumerate(arguments)

    async def work() -> None:
        while not errors and (each := next(todo, None)) is not None:
            try:
                results[each[0]] = await run(each[1])
            except Exception as error:
                errors.append(error)

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(arguments), PARALLEL_MAX)):
            nursery.start_soon(work)
    if errors:
        raise next((each for each in errors if isinstance(each, OutcomeUnknown)), errors[0])
    return [results[at] for at in range(len(arguments))]


class _FunctionThreads:
    def __init__(self) -> None:
        self.places, self.all = Places(FUNCTIONS_MAX, reserve=1), trio.Semaphore(2 * FUNCTIONS_MAX)
        self.lines, self.starting = Lines(), trio.Semaphore(1)
        self.started, self.ended = -inf, trio.Event()


class _Slot:
    """The limiter of one job. trio releases it when the thread ends, even long after a cancellation."""

    def __init__(self, threads: _FunctionThreads, group: GroupId) -> None:
        self._threads, self._group, self._ended = threads, group, trio.Event()

    async def acquire_on_behalf_of(self, _: object) -> None:
        threads = self._threads
        self._place = await threads.places.take(self._group)
        try:
            async with threads.lines.enter(self._group), threads.starting:
                with trio.move_on_at(threads.started + HEAD_START_S):
                    await threads.ended.wait()
                await threads.all.acquire()
                threads.started, threads.ended = trio.current_time(), self._ended
        except BaseException:
            threads.places.give_back(self._place)
            raise

    def release_on_behalf_of(self, _: object) -> None:
        self._ended.set()
        self._threads.all.release()
        self._threads.places.give_back(self._place)


class Tasks:
    """The background tasks and reader threads of one database."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.closed = False
        self.running = 0
        self.partial_reads = PartialReads()
        self._readers = trio.CapacityLimiter(READERS_MAX)
        self._functions, self._in_turn = _FunctionThreads(), trio.CapacityLimiter(1)
        self._function_lines, self._reader_lines = Lines(), Lines(READERS_MAX)
        self._turn = trio.Semaphore(1)

    def check_open(self) -> None:
        if self.closed:
            raise HostClosed("the database is closed")

    def start(self, job: Callable[[*Ts], Awaitable[object]], *arguments: *Ts) -> None:
        """Start a task for some requests. What it raises is logged."""
        self.nursery.start_soon(contained, job, *arguments)

    def try_soon(self, job: Callable[[*Ts], Awaitable[object]], *arguments: *Ts) -> None:
        """Start cleanup work. If it fails, a range's leader or a later request does it again."""
        if not self.closed:
            self.running += 1
            self.nursery.start_soon(self._try, job, arguments)

    async def _try(self, job: Callable[..., Awaitable[object]], arguments: Sequence[object]) -> None:
        try:
            await job(*arguments)
        except MultiraftError:
            pass
        except Exception as error:
            log_unexpected(error)
        finally:
            self.running -= 1

    async def in_function_thread(self, job: Callable[[], R], in_turn: bool = False, group: GroupId = 0) -> R:
        """Ranges take turns."""
        if in_turn:
            # The limiter alone could start the next job while this one's result is still being copied.
            async with self._function_lines.enter(group), self._turn:
                return await trio.to_thread.run_sync(job, limiter=self._in_turn, abandon_on_cancel=True)
        slot: Any = _Slot(self._functions, group)
        return await trio.to_thread.run_sync(job, limiter=slot, abandon_on_cancel=True)

    async def in_thread(self, job: Callable[[], R], group: GroupId = 0) -> R:
        """Ranges take turns. Background work, which names no range, counts as one more."""
        async with self._reader_lines.enter(group):
            return await trio.to_thread.run_sync(job, limiter=self._readers, abandon_on_cancel=True)
