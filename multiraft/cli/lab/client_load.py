"""Load from outside the hosts, under asyncio (client.py). It paces and counts as loads.py does."""

from __future__ import annotations

import asyncio
import contextlib
import selectors
from collections.abc import Awaitable, Callable, Coroutine
from time import perf_counter
from typing import Any, Final

from multiraft.cli.lab.arrivals import Arrivals
from multiraft.cli.lab.loads import BACKOFF_S
from multiraft.cli.lab.meter import Meter
from multiraft.cli.lab.user_code import raised_at
from multiraft.database_errors import Abort
from multiraft.errors import OutcomeUnknown
from multiraft.remote.settings import ATTEMPT_S, TIMEOUT_S

FINISH_S: Final = ATTEMPT_S + TIMEOUT_S
"""How long the last operations may take: by then a client has given up on a cluster that is down."""
YIELD_EVERY: Final = 16
"""Operations of a closed loop. A workload that never suspends would otherwise keep the event loop."""


class Unfinished(Exception):
    """An operation was cancelled, because it outlasted the run."""


class TimedSelector(selectors.DefaultSelector):
    """Measures how long an event loop has nothing to do.

    CPU time would not show a client that waits for a core, or whose workload blocks.
    """

    idle_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0:
            return super().select(0)
        began = perf_counter()
        ready = super().select(timeout)
        self.idle_s += perf_counter() - began
        return ready


class ClientLoad(Meter):
    """Calls `operate` in closed loops or at random moments, and times every call.

    Args:
        operate: If it returns a string, the call is also counted by that name.
        counts_aborts: An `Abort` is an outcome like a result, and no failure.
        is_users: It is the user's code, so errors are given with their lines.
    """

    def __init__(
        self, operate: Callable[[], Awaitable[object]], *, counts_aborts: bool = False, is_users: bool = False
    ) -> None:
        super().__init__()
        self._operate, self._counts_aborts, self._is_users = operate, counts_aborts, is_users
        self.last_abort: Abort | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._arriving: asyncio.Task[None] | None = None
        self._is_stopping = self._has_given_up = False
        self.has_settled = True
        """False once `finish` has left a write that may still be applied."""

    def start(self, inflight: int, rate: float) -> None:
        """Keep `inflight` operations in flight, or start `rate` per second with at most so many in flight."""
        if rate:
            self._arriving = self._spawn(self._at_random(rate, asyncio.Semaphore(inflight)))
            return
        for _ in range(inflight):
            self._spawn(self._in_a_loop())

    async def finish(self, patience_s: float = FINISH_S) -> None:
        """Start no more, and wait for the last ones: the slowest calls and the failures are among them."""
        self.end()
        self._is_stopping = True
        if self._arriving is not None:
            self._arriving.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=patience_s)
        self._has_given_up = True
        for task in self._tasks:
            self.count_failure(Unfinished(f"no outcome within {patience_s:g} s after the end of the run"))
            task.cancel()

    def count_failure(self, error: BaseException) -> None:
        super().count_failure(error)
        if self._is_stopping and isinstance(error, (OutcomeUnknown, Unfinished)):
            self.has_settled = False

    def describe(self, error: BaseException) -> str:
        text = super().describe(error)
        return f"{text} (at {place})".lstrip() if self._is_users and (place := raised_at(error)) else text

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _in_a_loop(self) -> None:
        made = 0
        while not self._is_stopping:
            made += 1
            if not await self._call(perf_counter()):
                await asyncio.sleep(BACKOFF_S)
            elif not made % YIELD_EVERY:
                await asyncio.sleep(0)

    async def _at_random(self, rate: float, slots: asyncio.Semaphore) -> None:
        """Latency counts from when an operation was due. One that finds no slot is not queued: the schedule
        falls behind, so a cluster that is down costs no memory."""

        async def one(due: float) -> None:
            await self._call(due)
            slots.release()

        with contextlib.closing(Arrivals(rate, asyncio.sleep, _wait_readable)) as arrivals:
            while True:
                due = await arrivals.wait_next()
                await slots.acquire()
                self._spawn(one(due))

    async def _call(self, due: float) -> bool:
        """Returns False if it has failed."""
        name = None
        try:
            name = await self._operate()
        except (Exception, asyncio.CancelledError) as error:  # a workload may await a cancelled task
            if self._has_given_up:
                return False
            if not (self._counts_aborts and isinstance(error, Abort)):
                self.count_failure(error)
                return False
            self.aborts, self.last_abort = self.aborts + 1, error
        else:
            self.operations += 1
        self.sample(seconds := perf_counter() - due)
        if isinstance(name, str):
            self.sample_named(name, seconds)
        return True


async def _wait_readable(descriptor: int) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(descriptor)
