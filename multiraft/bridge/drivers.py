"""The client's drivers for asyncio and for blocking code. See `remote/driver.py`."""

from __future__ import annotations

import asyncio
import math
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, Final, TypeVar

from multiraft.remote.driver import Callback, Job, Signal

R = TypeVar("R")

UNWATCHED_S: Final = 0.05
"""After this long without a call, a blocking client first checks whether its connections were closed."""
WAIT_S_MAX: Final = 1.0
"""An interrupt can lose a wakeup, so no thread sleeps longer."""

deadline: ContextVar[float] = ContextVar("multiraft_deadline", default=math.inf)
"""Of blocking calls, in `time.monotonic`."""


class AsyncioDriver:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, job: Job) -> None:
        self._tasks.add(task := self._loop.create_task(job()))
        task.add_done_callback(self._tasks.discard)

    def signal(self) -> Signal:
        return self._loop.create_future()

    async def checkpoint(self) -> None:
        await asyncio.sleep(0)

    def soon(self, callback: Callback) -> None:
        self._loop.call_soon(callback)

    def from_thread(self, callback: Callback) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback)

    def later(self, seconds: float, callback: Callback) -> Callback:
        return self._loop.call_later(seconds, callback).cancel

    def watch(self, sock: socket.socket, writable: bool, callback: Callback | None) -> None:
        loop = self._loop
        if loop.is_closed():
            return
        if callback is None:
            (loop.remove_writer if writable else loop.remove_reader)(sock.fileno())
        else:
            (loop.add_writer if writable else loop.add_reader)(sock.fileno(), callback)

    def close(self, sock: socket.socket) -> None:
        sock.close()


class _BlockingSignal:
    is_done = False
    lock: threading.Lock | None = None
    """What its thread sleeps on while another one polls."""

    def __init__(self, driver: BlockingDriver) -> None:
        self._driver = driver

    def set_result(self, _: None) -> None:
        self.is_done = True
        self._driver.wake(self)

    def done(self) -> bool:
        return self.is_done

    def __await__(self) -> Generator[Any, None, None]:
        self._driver.block(self)
        yield from ()


class BlockingDriver:
    """An event loop that the callers run: one of those that wait polls the sockets for all.

    A caller holds the mutex except while it sleeps or runs the application's code. Locks, sockets and `poll`
    are looked up when they are used, so they are gevent's once it has patched them.

    Attributes:
        on_interrupt: Called after an exception, such as a signal handler's, has cut a callback short.
    """

    def __init__(self) -> None:
        self.on_interrupt: Callback = lambda: None
        self._mutex: Any = threading.RLock()
        self._callers: set[int] = set()
        self._ready: deque[Callback] = deque()
        self._timers: dict[object, tuple[float, Callback]] = {}
        self._watches: dict[tuple[int, bool], Callback] = {}
        self._sleepers: dict[_BlockingSignal, None] = {}
        self._poller: _BlockingSignal | None = None
        self._polled_at = 0.0
        self._closing: list[socket.socket] = []
        self._wakeups, self._waker = socket.socketpair()
        self._wakeups.setblocking(False)
        self._waker.setblocking(False)
        self.watch(self._wakeups, False, self._drain)

    def run(self, function: Callable[[], Coroutine[Any, Any, R]]) -> R:
        """Run a coroutine whose awaits all block in this driver."""
        caller = threading.get_ident()
        try:
            self._callers.add(caller)
            with self._mutex:
                try:
                    if self._poller is None and time.monotonic() > self._polled_at + UNWATCHED_S:
                        self._poll(_BlockingSignal(self), 0)
                    function().send(None)
                except StopIteration as stop:
                    result: R = stop.value
                    return result
                finally:
                    self._leave()
        finally:
            self._callers.discard(caller)
        raise AssertionError("a blocking call has awaited an event loop")

    def spawn(self, job: Job) -> None:
        """In a thread, because a lock must be renewed while its holder computes. It has no `deadline`."""
        threading.Thread(target=Context().run, args=(self.run, job), name="multiraft", daemon=True).start()

    def is_reentered(self) -> bool:
        """Whether this is a signal handler or finalizer that has interrupted a call."""
        return threading.get_ident() in self._callers

    def outside(self, function: Callable[[], R]) -> R:
        """Run the application's code from within `run`."""
        self._leave()
        try:
            self._callers.discard(threading.get_ident())
            return self._unlocked(function)
        finally:
            self._callers.add(threading.get_ident())

    def shut_down(self) -> None:
        if self._waker.fileno() >= 0:
            self.watch(self._wakeups, False, None)
            self.close(self._wakeups)
            self._waker.close()

    def signal(self) -> Signal:
        time_left_s()
        return _BlockingSignal(self)

    async def checkpoint(self) -> None:
        time_left_s()

    def soon(self, callback: Callback) -> None:
        self._ready.append(callback)

    def from_thread(self, callback: Callback) -> None:
        self._ready.append(callback)
        with suppress(OSError):
            self._waker.send(b"\0")

    def later(self, seconds: float, callback: Callback) -> Callable[[], object]:
        self._timers[key := object()] = time.monotonic() + seconds, callback
        self._changed()
        return lambda: self._timers.pop(key, None)

    def watch(self, sock: socket.socket, writable: bool, callback: Callback | None) -> None:
        if callback is None:
            self._watches.pop((sock.fileno(), writable), None)
        else:
            self._watches[sock.fileno(), writable] = callback
        self._changed()

    def close(self, sock: socket.socket) -> None:
        if self._poller is None:
            sock.close()
        else:  # its number must not be reused while it is polled
            self._closing.append(sock)

    def wake(self, signal: _BlockingSignal) -> None:
        if signal is self._poller:
            self._changed()
        elif (lock := signal.lock) is not None:
            signal.lock = None
            lock.release()

    def block(self, signal: _BlockingSignal) -> None:
        self._run_ready()
        while not signal.is_done:
            wait_s = min(time_left_s(), WAIT_S_MAX)
            if self._poller is None:
                self._poll(signal, wait_s)
                continue
            lock = threading.Lock()
            lock.acquire()
            try:
                signal.lock, self._sleepers[signal] = lock, None
                self._unlocked(partial(lock.acquire, timeout=wait_s))
            finally:
                self._sleepers.pop(signal, None)

    def _leave(self) -> None:
        self._run_ready()
        if self._poller is None and self._sleepers:
            self.wake(next(iter(self._sleepers)))  # it polls next, or leaves and wakes another

    def _changed(self) -> None:
        if self._poller is not None:
            self.from_thread(lambda: None)

    def _drain(self) -> None:
        with suppress(BlockingIOError):
            self._wakeups.recv(4096)

    def _poll(self, signal: _BlockingSignal, wait_s: float) -> None:
        poll, watches, now = select.poll(), self._watches.copy(), time.monotonic()
        for file, _ in watches:
            poll.register(file, select.POLLIN | (select.POLLOUT if (file, True) in watches else 0))
        for due, _ in self._timers.values():
            wait_s = min(wait_s, max(due - now, 0))
        try:
            self._poller = signal
            events = self._unlocked(partial(poll.poll, math.ceil(1000 * wait_s)))
        finally:
            self._poller = None
            while self._closing:
                self._closing.pop().close()
        now = self._polled_at = time.monotonic()
        try:
            for file, mask in events:
                for key, happened in (
                    ((file, False), mask & ~select.POLLOUT),
                    ((file, True), mask & ~select.POLLIN),
                ):
                    if happened and key in watches and self._watches.get(key) is watches[key]:
                        watches[key]()
            for timer, (due, callback) in [*self._timers.items()]:
                if due <= now and timer in self._timers:
                    del self._timers[timer]
                    callback()
        except BaseException:
            self.on_interrupt()
            raise
        self._run_ready()

    def _run_ready(self) -> None:
        try:
            while self._ready:
                self._ready.popleft()()
        except BaseException:
            self.on_interrupt()
            raise

    def _unlocked(self, function: Callable[[], R]) -> R:
        try:
            self._mutex.release()
            return function()
        finally:
            try:
                self._mutex.acquire()
            except BaseException:  # the caller's cleanup needs the mutex even after an interrupt
                if not self._mutex._is_owned():
                    self._mutex.acquire()
                raise


def time_left_s() -> float:
    """Until the caller's deadline. Raises: TimeoutError."""
    left_s = deadline.get() - time.monotonic()
    if left_s <= 0:
        raise TimeoutError("the call timed out; a write may still be applied")
    return left_s
