"""What the client needs from an event loop, and the driver for trio. `bridge/drivers.py` has the others.

Connections run in callbacks. Calls are coroutines that await only what their driver gives them.
"""

from __future__ import annotations

import math
import socket
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from typing import Any, Final, Protocol

import trio

from multiraft.runtime.patience import Patience

STUCK_FACTOR: Final = 4
"""A caller that holds a `Place` for this multiple of the usual time would not have ended with more time."""

Callback = Callable[[], None]
Job = Callable[[], Coroutine[Any, Any, None]]


class Signal(Protocol):
    """Wakes one caller once. An asyncio future is one."""

    def set_result(self, result: None, /) -> None: ...

    def done(self) -> bool: ...

    def __await__(self) -> Generator[Any, None, Any]: ...


class Driver(Protocol):
    """Callbacks and calls of one driver never run at the same time."""

    def signal(self) -> Signal: ...

    def checkpoint(self) -> Awaitable[None]: ...

    def spawn(self, job: Job, /) -> None:
        """Run a job beside the callers."""

    def soon(self, callback: Callback, /) -> object:
        """Call it once the callers that can run now have done so."""

    def from_thread(self, callback: Callback, /) -> None:
        """`soon` from any thread."""

    def later(self, seconds: float, callback: Callback, /) -> Callable[[], object]:
        """Return a function that cancels the timer."""

    def watch(self, sock: socket.socket, writable: bool, callback: Callback | None, /) -> None:
        """Call it whenever the socket is readable, or `writable`. None stops that."""

    def close(self, sock: socket.socket, /) -> None:
        """Close a socket that is no longer watched."""


def wake(signal: Signal) -> None:
    if not signal.done():
        signal.set_result(None)


async def sleep(driver: Driver, seconds: float, until: Signal | None = None) -> None:
    signal = driver.signal() if until is None else until
    cancel = driver.later(seconds, lambda: wake(signal))
    try:
        await signal
    finally:
        cancel()


class DriverFlag:
    """A `Flag` for the drivers that cancel a call only once, and so need no shield."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._is_set = driver, False
        self._signal: Signal | None = None

    def set(self) -> None:
        self._is_set = True
        if self._signal is not None:
            wake(self._signal)

    async def wait(self, seconds: float = math.inf, *, shield: bool = False) -> bool:  # noqa: ARG002
        if not self._is_set:
            signal = self._signal = self._driver.signal()
            await (signal if seconds == math.inf else sleep(self._driver, seconds, signal))
        return self._is_set


class Semaphore:
    """It does not yield while a place is free. With one place it keeps the order; else see `Patience`."""

    def __init__(self, driver: Driver, places: int = 1) -> None:
        self._driver, self._places, self._free = driver, places, places
        self._waiting: OrderedDict[Signal, float] = OrderedDict()
        self.patience = Patience()
        self.usual_hold_s = 0.0
        """How long the slower callers that do not give up have held a `Place` of late."""

    async def __aenter__(self) -> None:
        if self._free:
            self._free -= 1
            return
        self._waiting[signal := self._driver.signal()] = since = time.monotonic()
        try:
            await signal
        except BaseException:
            self.patience.gave_up((now := time.monotonic()) - since, now)
            if self._waiting.pop(signal, None) is None:  # it had been given a place
                await self.__aexit__()
            raise

    async def __aexit__(self, *_: object) -> None:
        self.patience.ended += 1
        if not self._waiting:
            self._free += 1
            return
        del self._waiting[signal := self._next()]
        wake(signal)

    def _next(self) -> Signal:
        """Even one without much time: a place that stayed free would wait for a release that may not come."""
        waiting = self._waiting
        if self._places == 1:
            return next(iter(waiting))
        now, times = time.monotonic(), waiting.values()
        oldest_s, newest_s = now - next(iter(times)), now - next(reversed(times))
        most_s = self.patience.choose(oldest_s, newest_s, len(waiting), self._places, now)
        if newest_s <= most_s:
            return next(each for each, since in waiting.items() if now - since <= most_s)
        return next(reversed(waiting))


class Place:
    """Holds a place of a semaphore, and tells it after how long a holder has given up.

    In a standing queue each caller gets its place just before it gives up, so only holders show the timeout.
    A holder that an unavailable range has stopped is left out, as it gives up however early it starts. If
    that counted as overload, the newest would go first, and hold their places for their whole timeouts.
    """

    def __init__(self, semaphore: Semaphore) -> None:
        self._semaphore = semaphore
        self._asked_at = self._since = 0.0

    async def __aenter__(self) -> None:
        self._asked_at = time.monotonic()
        await self._semaphore.__aenter__()
        self._since = time.monotonic()

    async def __aexit__(self, kind: type[BaseException] | None = None, *_: object) -> None:
        semaphore, now = self._semaphore, time.monotonic()
        held_s = now - self._since
        if kind is None:
            # Not the average: in a standing queue only the quick ones succeed.
            semaphore.usual_hold_s = max(held_s, semaphore.usual_hold_s * (1 - 1 / 256))
        elif not issubclass(kind, Exception) and held_s <= STUCK_FACTOR * semaphore.usual_hold_s:
            semaphore.patience.was_in_vain(now)
            semaphore.patience.gave_up(now - self._asked_at, now)
        await semaphore.__aexit__()


class _TrioSignal:
    def __init__(self) -> None:
        self._event = trio.Event()

    def set_result(self, _: None) -> None:
        self._event.set()

    def done(self) -> bool:
        return self._event.is_set()

    def __await__(self) -> Generator[Any, None, None]:
        return self._event.wait().__await__()


class TrioDriver:
    """Uses system tasks: a nursery would wrap the exceptions of the caller's block in a group."""

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._watches: dict[tuple[socket.socket, bool], trio.CancelScope] = {}

    def signal(self) -> Signal:
        return _TrioSignal()

    async def checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()

    def spawn(self, job: Job) -> None:
        trio.lowlevel.spawn_system_task(job)

    def soon(self, callback: Callback) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(callback)

    from_thread = soon

    def later(self, seconds: float, callback: Callback) -> Callback:
        async def run() -> None:
            with scope:
                await trio.sleep(seconds)
            if not scope.cancel_called:
                callback()

        scope = trio.CancelScope()
        trio.lowlevel.spawn_system_task(run)
        return scope.cancel

    def watch(self, sock: socket.socket, writable: bool, callback: Callback | None) -> None:
        async def run(scope: trio.CancelScope, callback: Callback) -> None:
            wait = trio.lowlevel.wait_writable if writable else trio.lowlevel.wait_readable
            with scope:
                while not scope.cancel_called:
                    await wait(sock)
                    if self._watches.get((sock, writable)) is scope:
                        callback()

        if (earlier := self._watches.pop((sock, writable), None)) is not None:
            earlier.cancel()
        if callback is not None:
            self._watches[sock, writable] = scope = trio.CancelScope()
            trio.lowlevel.spawn_system_task(run, scope, callback)

    def close(self, sock: socket.socket) -> None:
        trio.lowlevel.notify_closing(sock)
        sock.close()
