"""A trio thread that keeps one context manager open and runs calls from other threads.

Waking a thread costs more than a write does, so calls and results cross in batches.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from typing import Any, Final

import trio

from multiraft.bridge.shortcuts import SHORTCUTS
from multiraft.errors import HostClosed, outcome_unknown
from multiraft.runtime.poller import Poller, PollingClock, Standby, current_poller

GRACE_S: Final = 0.1
"""After closing, how long calls have to end with an error of their own before they are cancelled."""

Deliver = Callable[[list["Job"]], None]
"""Wakes the callers of finished jobs. Called from any thread."""

_open: set[Portal] = set()


class Job:
    """One call of an async function. `waker` belongs to `deliver`."""

    error: BaseException | None = None
    value: Any = None
    scope: trio.CancelScope | None = None
    listening = True
    """False once the caller has left."""
    relays = False
    """A thread is blocked on it, and will wake the next one."""

    def __init__(
        self,
        portal: Portal,
        deliver: Deliver,
        waker: Any,
        function: Callable[..., Awaitable[Any]],
        args: Sequence[Any],
        options: Mapping[str, Any],
    ) -> None:
        self.portal, self.deliver, self.waker = portal, deliver, waker
        self.function, self.args, self.options = function, args, options

    def resolve(self, value: object) -> None:
        self.value = value
        self.portal.finish(self)

    def fail(self, error: BaseException) -> None:
        self.error = error
        self.portal.finish(self)

    def cancel(self) -> None:
        """Called from the caller's thread."""
        # The flag comes first: `run` sets the scope and then reads the flag, so one side sees the other.
        self.listening = False
        if self.scope is not None:
            self.portal.soon(self.scope.cancel)

    async def run(self) -> None:
        value = None
        with trio.CancelScope() as self.scope:
            try:
                if self.listening:
                    value = await self.function(*self.args, **self.options)
            except (trio.Cancelled, GeneratorExit):
                raise
            except BaseException as error:  # such as SystemExit or pytest's failure from `run_in_trio`
                if isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled):
                    raise
                self.error = error
        self.resolve(value)


class Portal:
    """The thread. Its queues are bounded by the number of callers, as each one waits for its job.

    Attributes:
        failure: The exception that ended the context manager.
        exited: Done once the thread has nothing left to do.
    """

    def __init__(self, context: AbstractAsyncContextManager[Any]) -> None:
        if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
            raise RuntimeError("a host needs real threads, which gevent has replaced; use connect() instead")
        self.failure: BaseException | None = None
        self.is_closed = False
        self.exited: Future[None] = Future()
        self._context = context
        self._target: Any = None
        self._inbox: deque[Job] = deque()
        self._unreleased: deque[Job] = deque()
        self._running: set[Job] = set()
        self._finished: dict[Deliver, list[Job]] = {}
        self._opening, self._opened, self._stop = trio.CancelScope(), trio.Event(), trio.Event()
        self._is_forked = self._is_woken = self._has_ended = False
        self._started = threading.Event()
        self._poller: Poller | None = None
        self._thread = threading.Thread(target=self._run, name="multiraft", daemon=True)
        _open.add(self)
        self._thread.start()
        self._started.wait()

    # --- in other threads -------------------------------------------------------------------------

    def queue(self, job: Job) -> None:
        """Add a job to the batch that the next `wake` starts."""
        if self._is_forked:
            raise RuntimeError("this was opened before fork(); open or connect in each worker process")
        self._inbox.append(job)

    def wake(self) -> None:
        if self._is_woken:
            return
        try:
            self._is_woken = True
            if not self.soon(self._start_jobs):
                self._start_jobs()  # fails them
        except BaseException:  # a signal handler's; the flag must not stay set
            self._is_woken = False
            self.soon(self._start_jobs)
            raise

    def soon(self, function: Callable[[], object]) -> bool:
        """Schedule a function in the trio thread. Returns False if the thread has ended.

        It is not called if the thread ends first.
        """
        if self._poller is None or self._is_forked or self._has_ended:
            return False
        self._poller.deliver(function)
        return not self._has_ended

    def start(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Job:
        """Start a job for a thread that may block on it."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("this call would deadlock: it was made in the host's own thread")
        job = Job(self, self._release, threading.Lock(), function, args, options)
        job.waker.acquire()
        self.queue(job)
        self.wake()
        return job

    def block(self, job: Job, timeout_s: float = -1) -> Any:
        """Return the result of `start`. A timeout or a signal handler's exception cancels the job."""
        # Signal handlers run in the main thread, and could break the relay.
        relays = job.relays = threading.current_thread() is not threading.main_thread()
        is_done = False
        try:
            is_done = job.waker.acquire(timeout=timeout_s)
        finally:
            job.relays = False  # first: after a timeout, `_release` must not count on this thread
            if relays:
                self._release([])
            if not is_done:
                job.cancel()
        if not is_done:
            raise TimeoutError("the call timed out; a write may still be applied")
        if job.error is not None:
            raise job.error
        return job.value

    def _release(self, jobs: list[Job]) -> None:
        """Wake blocked threads one after another. Woken together, they would all contend for the GIL."""
        self._unreleased.extend(jobs)
        with suppress(IndexError):
            while self._unreleased:
                job = self._unreleased.popleft()
                relays = job.relays
                job.waker.release()
                if relays:
                    return

    def evaluate(self, function: Callable[[], Any]) -> Any:
        """Run a plain function in the trio thread, and block until it returns."""

        async def run() -> Any:
            return function()

        return function() if threading.current_thread() is self._thread else self.block(self.start(run))

    def lock(self) -> trio.Lock:
        return trio.Lock()

    def stop(self) -> None:
        """Start closing, or cancel opening."""
        self.soon(self._begin_closing)

    def close(self) -> None:
        """Stop, and wait for the thread. Raises: `failure`."""
        self.stop()
        self._thread.join()
        if self.failure is not None:
            raise self.failure from self.failure.__cause__

    # --- in the trio thread -----------------------------------------------------------------------

    async def target(self) -> Any:
        """Wait for the context manager's value."""
        await self._opened.wait()
        return self._target

    def _run(self) -> None:
        try:
            trio.run(self._main, clock=PollingClock())
        except BaseException as error:
            self.failure = error
        self.is_closed = True
        # The flag comes first: a caller that does not see it has its job in the inbox by now.
        self._has_ended = True
        self._start_jobs()  # fails them
        self._started.set()
        for job in [*self._running]:
            job.fail(outcome_unknown(self._closed_error(), "closed while the call was in progress"))
        self._deliver()
        _open.discard(self)
        self.exited.set_result(None)

    async def _main(self) -> None:
        # Jobs run outside the context manager, so that closing drains them as it does trio callers.
        async with trio.open_nursery() as self._nursery:
            self._poller = current_poller()
            self._deliverer = Standby(self._deliver)
            trio.lowlevel.spawn_system_task(self._keep_delivering)
            self._started.set()
            try:
                with self._opening:
                    async with self._context as self._target:
                        self._opened.set()
                        await self._stop.wait()
            except Exception as error:
                self.failure = error
            finally:
                self.is_closed = True
            self._nursery.cancel_scope.deadline = trio.current_time() + GRACE_S

    def _begin_closing(self) -> None:
        self._stop.set()
        if not self._opened.is_set():
            self._opening.cancel()

    def _closed_error(self) -> HostClosed:
        reason = "already closed: the `with` block has ended"
        error = HostClosed(reason if self.failure is None else f"the host has stopped: {self.failure}")
        error.__cause__ = self.failure
        return error

    def _start_jobs(self) -> None:
        self._is_woken = False  # before reading the inbox, or a job queued in between would stay there
        with suppress(IndexError):  # after closing, several threads may empty the inbox
            for _ in range(len(self._inbox)):
                job = self._inbox.popleft()
                if self.is_closed:
                    job.error = self._closed_error()
                    job.deliver([job])
                elif job.listening:
                    self._running.add(job)
                    shortcut = None if job.options else SHORTCUTS.get(job.function)
                    try:
                        if shortcut is None or not shortcut(job, *job.args):
                            self._nursery.start_soon(job.run, name="call")
                    except Exception as error:
                        job.fail(error)

    def finish(self, job: Job) -> None:
        self._running.discard(job)
        if not self._finished and not self._has_ended:
            self._deliverer.wake()
        self._finished.setdefault(job.deliver, []).append(job)

    async def _keep_delivering(self) -> None:
        while True:
            self._deliver()
            await self._deliverer.wait()

    def _deliver(self) -> bool:
        finished, self._finished = self._finished, {}
        for deliver, jobs in finished.items():
            deliver(jobs)
        return False


def _close_all() -> None:
    with ExitStack() as stack:  # also if one of them has failed
        for portal in [*_open]:
            stack.callback(portal.close)


def _disown_all() -> None:
    while _open:
        portal = _open.pop()
        portal._is_forked, portal.exited = True, Future()
        portal.exited.set_result(None)


atexit.register(_close_all)
os.register_at_fork(after_in_child=_disown_all)
