"""What a block holds and renews: a lock or a snapshot.

One background task takes, renews and releases it. So a caller that is cancelled at any point leaks nothing,
and the block has no nursery that would wrap its exceptions.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import partial
from typing import Final, Self

from multiraft.errors import HostClosed, MultiraftError
from multiraft.ranges.backend import Backend, Flag

CLEANUP_S: Final = 2.0
"""How long a block that was cancelled, or has failed, waits for the release."""
RENEWALS: Final = 3
"""In the time of one lease."""


class Lease(ABC):
    def __init__(self, backend: Backend, seconds: float) -> None:
        self._backend, self._interval_s = backend, seconds / RENEWALS
        self._is_used = self._is_held = self._is_abandoned = False
        self._error: Exception | None = None
        self._stop: Flag | None = None

    @abstractmethod
    async def _wait(self) -> None:
        """Return when `_take` may succeed. It changes nothing, so it can be cancelled."""

    @abstractmethod
    async def _take(self) -> bool: ...

    @abstractmethod
    async def _renew(self) -> bool:
        """Returns False if it is lost."""

    @abstractmethod
    async def _release(self) -> None: ...

    def _check_unused(self) -> None:
        if self._is_used or self._is_abandoned:
            raise RuntimeError("a lock or a snapshot is for one block; make another one")

    async def __aenter__(self) -> Self:
        self._check_unused()
        self._is_used, backend = True, self._backend
        try:
            while not (self._is_held or self._is_abandoned):
                await self._wait()
                tried, self._stop, self._ended = backend.flag(), backend.flag(), backend.flag()
                backend.spawn(partial(self._keep, tried, self._stop, self._ended))
                await tried.wait()
                if self._error is not None:
                    raise self._error  # noqa: TRY301
        except BaseException:
            self._abandon()
            raise
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._abandon()
        if not await self._ended.wait(CLEANUP_S, shield=True) and error is None:
            await self._ended.wait()

    def _abandon(self) -> None:
        """Start the release, without waiting."""
        self._is_abandoned = True
        if self._stop is not None:
            self._stop.set()

    async def _keep(self, tried: Flag, stop: Flag, ended: Flag) -> None:
        try:
            began_ms = self._backend.now_ms()
            self._is_held = not self._is_abandoned and await self._take()
            if self._is_held:
                tried.set()
                await self._renew_until(stop, began_ms)
                await self._release()
        except Exception as error:
            self._error = error
        finally:
            tried.set()
            ended.set()

    async def _renew_until(self, stop: Flag, began_ms: int) -> None:
        pause_s = self._pause_after(began_ms)
        while not await stop.wait(pause_s):
            try:
                began_ms = self._backend.now_ms()
                if not await self._renew():
                    return
                pause_s = self._pause_after(began_ms)
            except HostClosed:
                raise
            except MultiraftError:
                pause_s = self._interval_s / RENEWALS

    def _pause_after(self, began_ms: int) -> float:
        """A lease may run from the start of its request, however late the reply came."""
        return max(self._interval_s - max(self._backend.now_ms() - began_ms, 0) / 1000, 0)
