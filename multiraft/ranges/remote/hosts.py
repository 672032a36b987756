"""A client's connections, and its policy for retries and failover."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import httpx
import trio

from multiraft.cluster.routing.wire import NOT_HERE
from multiraft.errors import (
    ConfigError,
    HostClosed,
    HostUnreachable,
    MultiraftError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    StorageFull,
    outcome_unknown,
)
from multiraft.ranges.model.errors import AccessDenied, TransactionTooLarge, UpgradeInProgress
from multiraft.ranges.model.values import dumps, loads
from multiraft.ranges.remote import wire

PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
SLOW_BYTES_S: Final = 1 << 20
"""A request gets one more second for each of these."""
IDLE_MAX: Final = 64
"""Idle connections that are kept for each host."""
TRANSIENT: Final = (*NOT_HERE, HostUnreachable, NoLeader, NotLeader, ProposalDropped)


class Failed(Exception):
    """A request failed in a way that another host, or a later attempt, may not.

    Attributes:
        is_unknown: It may have been applied, or may still be.
    """

    def __init__(
        self, host: str, error: MultiraftError, *, is_unknown: bool = False, timed_out: bool = False
    ) -> None:
        super().__init__(host, error)
        self.host, self.error, self.is_unknown, self.timed_out = host, error, is_unknown, timed_out


class Hosts:
    """All requests go to one host until it fails."""

    def __init__(
        self, urls: Sequence[str], token: str | None, tls: ssl.SSLContext, timeout_s: float, attempt_s: float
    ) -> None:
        self.urls, self.tls, self.timeout_s, self.attempt_s = [*urls], tls, timeout_s, attempt_s
        self.headers = {"Content-Type": wire.MEDIA_TYPE}
        if token is not None:
            self.headers["Authorization"] = f"Bearer {token}"
        # Separate limits: polls must not hold up calls, and a transaction's body may make calls.
        self.calls, self.transactions, self.polls = map(trio.Semaphore, (64, 64, 512))
        self.in_flight: set[trio.CancelScope] = set()
        self._idle: dict[str, list[Connection]] = {url: [] for url in urls}
        self._is_closed = False

    def check_open(self) -> None:
        if self._is_closed:
            raise HostClosed("the connection to the database is closed")

    @asynccontextmanager
    async def connection(self, limit: trio.Semaphore) -> AsyncIterator[Connection]:
        async with limit:
            self.check_open()
            idle = self._idle[self.urls[0]]
            connection = idle.pop() if idle else Connection(self, self.urls[0])
            try:
                yield connection
            finally:
                if self._is_closed or len(idle) >= IDLE_MAX:
                    await connection.aclose()
                else:
                    idle.append(connection)

    async def send(self, request: Sequence[Any], retry: Retry, *, poll: bool = False) -> Any:
        """Send a request once. Raises: Failed, or the host's error."""
        async with self.connection(self.polls if poll else self.calls) as connection:
            return await connection.send(request, retry.attempt_s + poll * wire.POLL_S)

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
        if not failure.is_unknown:
            await retry.after(failure)
            return []
        try:
            await retry.after(failure)
            results: list[Any] = await self.repeat(request, retry)
        except Exception as error:
            raise uncertain(error) from error
        return results

    async def aclose(self) -> None:
        self._is_closed = True
        for scope in self.in_flight:
            scope.cancel()
        for idle in self._idle.values():
            while idle:
                await idle.pop().aclose()


def uncertain(error: Exception) -> OutcomeUnknown:
    """The error for a retry that failed while an earlier attempt can still be applied."""
    reason = f"the request may have been applied: its reply was lost, and then: {error!r}"
    return outcome_unknown(error, reason) if isinstance(error, HostClosed) else OutcomeUnknown(reason)


class Retry:
    """The attempts of one call."""

    def __init__(self, hosts: Hosts) -> None:
        self.attempt_s = hosts.attempt_s
        self._hosts, self._failures, self._pause_s = hosts, 0, PAUSE_S_MIN
        self._deadline: float | None = None
        self._misconfigured: set[str] = set()

    async def after(self, failure: Failed) -> None:
        """Move on to the next host. Raises the failure's error `timeout_s` after the first failure."""
        hosts, now = self._hosts, trio.current_time()
        hosts.check_open()
        hosts.urls.sort(key=failure.host.__eq__)
        if self._deadline is None:
            self._deadline = now + hosts.timeout_s
        if isinstance(failure.error, ConfigError):
            self._misconfigured.add(failure.host)
        if now >= self._deadline or len(self._misconfigured) == len(hosts.urls):
            raise failure.error from None
        # The request itself may be what is slow.
        wanted_s = self.attempt_s * (2 if failure.timed_out else 1)
        self.attempt_s = max(hosts.attempt_s, min(wanted_s, self._deadline - now))
        self._failures += 1
        if self._failures % len(hosts.urls) == 0:
            await trio.sleep(self._pause_s)
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)


class Connection:
    """One HTTP connection, reopened as needed.

    httpx's own pool cannot keep a transaction on one connection, as a port that processes share requires.
    """

    def __init__(self, hosts: Hosts, host: str) -> None:
        self._hosts, self._host, self._url = hosts, host, httpx.URL(host + wire.PATH)
        self._http = httpx.AsyncHTTPTransport(verify=hosts.tls, limits=httpx.Limits(keepalive_expiry=60))

    async def aclose(self) -> None:
        with trio.CancelScope(deadline=trio.current_time() + 1, shield=True):
            await self._http.aclose()

    async def send(self, request: Sequence[Any], timeout_s: float) -> Any:
        """Return a request's result. Raises: Failed, or the host's error."""
        self._hosts.check_open()
        body, host, response = dumps(request), self._host, None
        total_s = timeout_s + len(body) // SLOW_BYTES_S
        with trio.move_on_after(total_s) as scope:
            self._hosts.in_flight.add(scope)
            try:
                response = await self._post(body, timeout_s / 2)
            finally:
                self._hosts.in_flight.remove(scope)
                if response is None:
                    await self.aclose()
        if response is None:
            error = HostUnreachable(f"{host} did not answer within {total_s:g} s")
            raise Failed(host, error, is_unknown=True, timed_out=True)
        return _result(host, response)

    async def _post(self, body: bytes, connect_s: float) -> httpx.Response:
        request = httpx.Request("POST", self._url, headers=self._hosts.headers, content=body)
        request.extensions["timeout"] = {"connect": connect_s}
        try:
            response = await self._http.handle_async_request(request)
            await response.aread()
        except (httpx.RequestError, OSError) as error:
            was_sent = not isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout))
            raise Failed(self._host, _explain(self._host, error), is_unknown=was_sent) from None
        return response


def _explain(host: str, error: BaseException) -> MultiraftError:
    cause: BaseException | None = error
    while cause is not None:
        if type(cause) in (ssl.SSLError, ssl.SSLCertVerificationError):
            return ConfigError("tls", f"TLS with {host} failed: {cause}")
        cause = cause.__cause__ or cause.__context__
    return HostUnreachable(f"{host} did not answer: {str(error) or type(error).__name__}")


def _result(host: str, response: httpx.Response) -> Any:
    status = response.status_code
    if status == 200 and response.headers.get("content-type") == wire.MEDIA_TYPE:
        try:
            described, result = loads(response.content)
            error = None if described is None else wire.decode_error(*described)
        except (TypeError, ValueError):
            raise Failed(host, HostUnreachable(f"{host} sent a damaged reply"), is_unknown=True) from None
        if error is None:
            return result
        if isinstance(error, OutcomeUnknown):
            raise Failed(host, error, is_unknown=True)
        if isinstance(error, TRANSIENT) and not isinstance(error, (StorageFull, UpgradeInProgress)):
            raise Failed(host, error)
        raise error
    reason = f"HTTP {status}"
    with suppress(ValueError, TypeError, KeyError):
        reason = response.json()["reason"]
    if status in (401, 403):
        raise AccessDenied(f"{host}: {reason}")
    if status == 413:
        raise TransactionTooLarge(f"the request is too large: {reason}")
    if status >= 500 or status in (408, 429):
        raise Failed(host, HostUnreachable(f"{host}: {reason}"), is_unknown=True)
    reason = f"{host} is not the --http address of a current `multiraft serve` (HTTP {status})"
    raise Failed(host, ConfigError("addresses", reason), is_unknown=status < 300)
