"""A client's links on one event loop, and the retries of a call."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Sequence
from typing import Any, Final

from multiraft.errors import (
    ClusterMismatch,
    ConfigError,
    HostClosed,
    HostUnreachable,
    OutcomeUnknown,
    StorageFull,
    fresh,
)
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.errors import AccessDenied
from multiraft.ranges.remote import wire
from multiraft.ranges.remote.client.driver import Driver, Semaphore, sleep
from multiraft.ranges.remote.client.failures import Failed, broken, uncertain
from multiraft.ranges.remote.client.link import CALLS, POLLS, Link, Remote, Request
from multiraft.ranges.transactions.contention import KEYS_NOTED, Contention
from multiraft.stamps import Stamps

WRITES_MAX: Final = 1024
"""Each takes a slot, for which ranges keep a record."""
TRANSACTIONS_MAX: Final = 64
LASTING: Final = (AccessDenied, ClusterMismatch, ConfigError, StorageFull)
"""Another host may not have these, but waiting does not help."""


class Hosts:
    def __init__(self, remote: Remote, driver: Driver) -> None:
        self.remote, self.driver, self.stamps = remote, driver, Stamps()
        self.writes, self.transactions = Semaphore(driver, WRITES_MAX), Semaphore(driver, TRANSACTIONS_MAX)
        self._contention = Contention()
        self._current: dict[str, Link] = {}
        self._links: list[Link] = []
        self._is_closed = False

    def check_open(self) -> None:
        if self._is_closed:
            raise HostClosed("the connection to the database is closed")

    def stamp(self, anchor: bytes, calls: Sequence[Call]) -> list[Any]:
        """It names another anchor if one of the calls' keys is busier: the anchor's range takes no locks."""
        stamp = self.stamps.take(self.remote.clock_offset_us)
        if 0 < len(calls) <= KEYS_NOTED and (len(calls) > 1 or calls[0][1] != anchor):
            keys = dict.fromkeys([anchor, *[call[1] for call in calls]])
            if (busiest := self._contention.anchor_among([*keys])) != anchor:
                stamp.append(busiest)
        return stamp

    def link(self) -> Link:
        """The link to the best host."""
        host = self.remote.failover.hosts[0]
        link = self._current.get(host)
        if link is None or link.is_retired:
            self.check_open()
            link = Link(self.remote, self.driver, host)
            self._links = [link, *(each for each in self._links if each.closed is None)]
            self._current[host] = link
        return link

    def send(self, request: Sequence[Any], retry: Retry, *, poll: bool = False) -> Awaitable[Any]:
        """Send a request once. Raises: Failed, or the host's error."""
        return self.link().call(
            Request(request, POLLS if poll else CALLS, retry.attempt_s + poll * wire.POLL_S)
        )

    async def repeat(self, request: Sequence[Any], retry: Retry | None = None, *, poll: bool = False) -> Any:
        """Send a request that is harmless to repeat until a host answers it."""
        retry = retry or Retry(self)
        while True:
            try:
                return await self.send(request, retry, poll=poll)
            except Failed as failure:
                await retry.after(failure)

    async def settle(self, request: Sequence[Any], failure: Failed, retry: Retry) -> list[Any]:
        """After a failed write, return its results, or [] once it is certain never to be applied."""
        try:
            await retry.after(failure)
            results: list[Any] = await self.repeat(request, retry)
        except Exception as error:
            if failure.is_unknown:
                raise uncertain(error) from error
            raise
        return results

    def reset(self) -> None:
        """Drop all connections, whose state may be inconsistent. Calls continue on new ones."""
        for link in self._links:
            link.close(broken(link.host, "the client was interrupted"))

    def close(self) -> None:
        self._is_closed = True
        for link in self._links:
            link.close()


class Retry:
    """The attempts of one call."""

    _failures = 0
    _deadline: float | None = None
    _refusing = _down = frozenset[str]()
    _refusal: Exception | None = None

    def __init__(self, hosts: Hosts) -> None:
        self._hosts, self.attempt_s = hosts, hosts.remote.attempt_s

    async def after(self, failure: Failed) -> None:
        """Wait for the next attempt. Raises the failure's error `timeout_s` after the first failure."""
        remote, now, error = self._hosts.remote, time.monotonic(), failure.error
        self._hosts.check_open()
        if self._deadline is None:
            self._deadline = now + remote.timeout_s
        if isinstance(error, HostUnreachable):
            self._down |= {failure.host}
        if isinstance(error, LASTING) and not isinstance(error, OutcomeUnknown):
            self._refusing |= {failure.host}
        if failure.is_unknown:
            self._refusal = None  # what follows is another request, which settles this one
        elif isinstance(error, (AccessDenied, StorageFull)):
            self._refusal = error
        if self._refusal and len(self._refusing | self._down) == len(remote.failover.hosts):
            raise fresh(self._refusal) from None
        if now >= self._deadline or len(self._refusing) == len(remote.failover.hosts):
            raise fresh(error) from None
        # The request itself may be what is slow.
        wanted_s = self.attempt_s * (2 if failure.timed_out else 1)
        self.attempt_s = max(remote.attempt_s, min(wanted_s, self._deadline - now))
        self._failures += 1
        if pause_s := remote.failover.pause_s(self._failures):
            await sleep(self._hosts.driver, pause_s)
