"""What a client has in place of a `Portal`: its calls run in the caller's own thread."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar
from weakref import WeakSet

from multiraft.bridge.drivers import AsyncioDriver, BlockingDriver, time_left_s
from multiraft.errors import HostClosed
from multiraft.remote.driver import Driver, Semaphore
from multiraft.remote.hosts import Hosts
from multiraft.remote.settings import Remote

H = TypeVar("H", bound=Hosts)

_open: WeakSet[Direct[Any]] = WeakSet()


class Direct(Generic[H]):
    def __init__(self, remote: Remote, make_hosts: Callable[[Remote, Driver], H]) -> None:
        self.remote, self._make_hosts = remote, make_hosts
        self.is_closed = self.is_forked = False
        _open.add(self)

    def hosts(self) -> H:
        raise NotImplementedError

    def evaluate(self, function: Callable[[], Any]) -> Any:
        return function()

    def soon(self, function: Callable[[], object]) -> None:
        if not self.is_forked:
            self.evaluate(function)

    def check_open(self) -> None:
        if self.is_forked:
            raise RuntimeError("this was opened before fork(); open or connect in each worker process")
        if self.is_closed:
            raise HostClosed("already closed: the `with` block has ended")


class AsyncioDirect(Direct[H]):
    """Each event loop that makes calls has its own connections."""

    def __init__(self, remote: Remote, make_hosts: Callable[[Remote, Driver], H]) -> None:
        super().__init__(remote, make_hosts)
        self._hosts: dict[asyncio.AbstractEventLoop, H] = {}

    def hosts(self) -> H:
        loop = asyncio.get_running_loop()
        hosts = self._hosts.get(loop)
        if hosts is None or self.is_closed:
            self.check_open()
            for other in [*self._hosts]:
                if other.is_closed():
                    self._close(other)
            hosts = self._hosts[loop] = self._make_hosts(self.remote, AsyncioDriver(loop))
        return hosts

    def lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            for loop in [*self._hosts]:
                self._close(loop)

    def _close(self, loop: asyncio.AbstractEventLoop) -> None:
        if (hosts := self._hosts.pop(loop, None)) is None:
            return
        if loop.is_running() and loop is not asyncio._get_running_loop():
            hosts.driver.from_thread(hosts.close)
        else:
            with suppress(RuntimeError):  # a closed loop cannot wake the tasks that were left in it
                hosts.close()


class BlockingDirect(Direct[H]):
    def __init__(self, remote: Remote, make_hosts: Callable[[Remote, Driver], H]) -> None:
        super().__init__(remote, make_hosts)
        self.driver = BlockingDriver()
        self._hosts = make_hosts(remote, self.driver)
        self.driver.on_interrupt = self._hosts.reset

    def hosts(self) -> H:
        return self._hosts

    def lock(self) -> Semaphore:
        return Semaphore(self.driver)

    def run(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        self.check_open()
        time_left_s()
        if self.driver.is_reentered():
            raise RuntimeError("this call would deadlock: it was made during another one in the same thread")
        return self.driver.run(partial(function, *args, **options))

    def evaluate(self, function: Callable[[], Any]) -> Any:
        async def locked() -> Any:
            return function()

        return function() if self.is_closed or self.driver.is_reentered() else self.driver.run(locked)

    def close(self) -> None:
        def close() -> None:
            self._hosts.close()
            self.driver.shut_down()

        if self.driver.is_reentered():
            self.driver.from_thread(close)
        elif not self.is_closed and not sys.is_finalizing():  # a daemon thread may have died with the mutex
            self.evaluate(close)
        self.is_closed = True


def _disown_all() -> None:
    for each in _open:
        each.is_closed = each.is_forked = True


os.register_at_fork(after_in_child=_disown_all)
