"""Running things concurrently, with plain exceptions instead of exception groups."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, Final, TypeVar, TypeVarTuple

import trio

from multiraft.engine.host.unexpected import contained, log_unexpected
from multiraft.errors import HostClosed, MultiraftError, OutcomeUnknown
from multiraft.ranges.requests.partial_reads import PartialReads
from multiraft.runtime.shares import Limiter, slots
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


class _Slot:
    """The limiter of one job. trio releases it when the thread ends, even long after a cancellation."""

    def __init__(self, tasks: Tasks, group: GroupId) -> None:
        self._tasks, self._group, self._ended = tasks, group, trio.Event()

    async def acquire_on_behalf_of(self, _: object) -> None:
        self._grant = await self._tasks.function_slots.take(self._group)
        try:
            await self._tasks.wait_head_start(self._group, self._ended)
        except BaseException:
            self._tasks.function_slots.give_back(self._grant)
            raise

    def release_on_behalf_of(self, _: object) -> None:
        self._ended.set()
        self._tasks.function_slots.give_back(self._grant)


class Tasks:
    """The background tasks and reader threads of one database."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.closed = False
        self.running = 0
        self.partial_reads = PartialReads()
        self.function_slots, self._starting = slots(FUNCTIONS_MAX), Limiter(1)
        self._last_started, self._last_ended = -inf, trio.Event()
        self._turn, self._in_turn = Limiter(1), trio.CapacityLimiter(1)
        self._reader_lines, self._readers = Limiter(share=READERS_MAX), trio.CapacityLimiter(READERS_MAX)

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
            async with self._turn.hold(group):
                return await trio.to_thread.run_sync(job, limiter=self._in_turn, abandon_on_cancel=True)
        slot: Any = _Slot(self, group)
        return await trio.to_thread.run_sync(job, limiter=slot, abandon_on_cancel=True)

    async def wait_head_start(self, group: GroupId, ended: trio.Event) -> None:
        """Wait until a slow function may start. The next one then waits for `ended`."""
        async with self._starting.hold(group):
            with trio.move_on_at(self._last_started + HEAD_START_S):
                await self._last_ended.wait()
            self._last_started, self._last_ended = trio.current_time(), ended

    async def in_thread(self, job: Callable[[], R], group: GroupId = 0) -> R:
        """Ranges take turns. Background work, which names no range, counts as one more."""
        async with self._reader_lines.hold(group):
            return await trio.to_thread.run_sync(job, limiter=self._readers, abandon_on_cancel=True)
