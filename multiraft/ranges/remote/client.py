"""`connect`: a `Database` whose requests go to hosts over HTTP."""

from __future__ import annotations

import math
import os
import ssl
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar, TypeVarTuple

import trio

from multiraft.config import TlsConfig, check_token_format, normalize_address, read_token
from multiraft.errors import ConfigError
from multiraft.ranges.database import Database
from multiraft.ranges.feeds.change import Change, ChangePage
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.functions import Function, by_name
from multiraft.ranges.model.limits import check_bytes
from multiraft.ranges.model.tokens import IdempotencyKey
from multiraft.ranges.remote.hosts import Failed, Hosts, Retry, uncertain
from multiraft.ranges.remote.keys import encode_key
from multiraft.ranges.remote.transaction import transact
from multiraft.ranges.requests.request import Invocation, Seen, make_call
from multiraft.ranges.requests.scans import PAGE_BYTES, PAGE_ITEMS, Page, check_span
from multiraft.ranges.transactions.coordinator import Body
from multiraft.threads import require_trio, run_in_thread
from multiraft.transport.tls import load_tls

R = TypeVar("R")
Ts = TypeVarTuple("Ts")


@asynccontextmanager
async def connect(
    addresses: Sequence[str],
    *,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    tls: TlsConfig | None = None,
    timeout_s: float = 30.0,
    attempt_s: float = 5.0,
) -> AsyncIterator[Database]:
    """Connect to hosts that run `multiraft serve`, and wait until one is ready.

    When a host fails, calls continue on the next one, and writes are still applied exactly once.

    Args:
        addresses: The `--http` addresses of any hosts of one cluster, in order of preference.
        token: The hosts' `kv.http_token`.
        token_file: A file that contains the token, instead of `token`.
        tls: The client's certificate, key and CA, for hosts with `http_tls`.
        timeout_s: How long a call is retried after its first failure.
        attempt_s: How long a host has to answer before the next one is tried.

    Raises:
        ConfigError: An argument or a certificate is wrong, or no address belongs to a database.
        AccessDenied: The token is missing or wrong.
        HostUnreachable: No host was ready within `timeout_s`.
    """
    require_trio("connect")
    if isinstance(addresses, (str, bytes)) or not isinstance(addresses, Collection) or not addresses:
        raise ConfigError("addresses", f"expected a list of host:port addresses, not {addresses!r}")
    if tls is None and any(str(each).startswith("https://") for each in addresses):
        raise ConfigError("tls", "is required for https:// addresses")
    if not isinstance(tls, TlsConfig | None):
        raise ConfigError("tls", f"{tls!r} is not a TlsConfig")
    for name, seconds in (("timeout_s", timeout_s), ("attempt_s", attempt_s)):
        if not isinstance(seconds, (int, float)) or not 0 < seconds < math.inf:
            raise ConfigError(name, f"must be a positive number, not {seconds!r}")
    check_token_format(token, "token")
    if token_file is not None:
        if token is not None:
            raise ConfigError("token_file", "cannot be given together with token")
        token = await run_in_thread(read_token, token_file, "token_file")
    # Without a context, httpx would load the system's certificates for each connection.
    scheme, context = "http", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if tls is not None:
        scheme, context = "https", (await run_in_thread(load_tls, tls, "tls")).client
    urls = dict.fromkeys(f"{scheme}://{normalize_address(each, 'addresses')}" for each in addresses)
    hosts = Hosts([*urls], token, context, timeout_s, attempt_s)
    try:
        await hosts.repeat(["ping"])
        yield Database(RemoteBackend(hosts))
    finally:
        await hosts.aclose()


class _Catalog:
    """The functions that this client has called. The host checks that it has them."""

    def __init__(self) -> None:
        self.functions = by_name(())

    def make_call(self, invocation: Invocation) -> Call:
        match invocation:
            case [Function() as function, *_]:
                self.functions[function.name] = function
        return make_call(invocation, self.functions, {})

    def writes(self, calls: Sequence[Call]) -> bool:
        return not all(self.functions[call[0]].read_only for call in calls)


class RemoteBackend:
    def __init__(self, hosts: Hosts) -> None:
        self._hosts, self.catalog = hosts, _Catalog()

    async def checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()

    async def read(self, call: Call, stale: bool) -> Any:
        return await self._hosts.repeat(["read", [call], [], bool(stale)])

    async def request(self, calls: Sequence[Call], seen: Sequence[Seen], key: IdempotencyKey | None) -> Any:
        hosts, watched = self._hosts, [each.encode() for each in seen]
        if key is not None:
            return await self._write(["write", calls, watched, encode_key(key)], is_idempotent=True)
        if not self.catalog.writes(calls):
            return await hosts.repeat(["read", calls, watched, False])
        retry = Retry(hosts)
        while True:
            own_key = encode_key(None)
            try:
                return await hosts.send(["write", calls, watched, own_key], retry)
            except Failed as failure:
                # Settle rather than resend: if the repeat failed, the first could still be applied later.
                if results := await hosts.settle(["settle", calls, own_key], failure, retry):
                    return results

    async def _write(self, request: Sequence[Any], *, is_idempotent: bool) -> Any:
        retry, in_doubt = Retry(self._hosts), False
        try:
            while True:
                try:
                    return await self._hosts.send(request, retry)
                except Failed as failure:
                    in_doubt |= failure.is_unknown
                    await retry.after(failure)
                    if in_doubt and not is_idempotent:
                        raise failure.error from None
        except Exception as error:
            if in_doubt:
                raise uncertain(error) from error
            raise

    async def transact(self, body: Body, key: IdempotencyKey | None, digest: bytes) -> Any:
        return await transact(self._hosts, self.catalog, body, key, digest)

    async def wait(self, seen: Sequence[Seen]) -> None:
        while not await self._hosts.repeat(["wait", [each.encode() for each in seen]], poll=True):
            pass

    async def scan_page(
        self,
        start: bytes,
        end: bytes | None,
        limit: int = PAGE_ITEMS,
        max_bytes: int = PAGE_BYTES,
        tag: int | None = None,
        stale: bool = False,
    ) -> Page:
        check_span(start, end, limit)
        items, *rest = await self._hosts.repeat(["scan", start, end, limit, max_bytes, tag, bool(stale)])
        return Page([*map(tuple, items)], *rest)

    async def list_keys(
        self, cursor: int = 0, count: int = 1000, tag: int | None = None
    ) -> tuple[int, list[bytes]]:
        cursor, keys = await self._hosts.repeat(["keys", cursor, count, tag])
        return cursor, keys

    async def count(self) -> int:
        return int(await self._hosts.repeat(["count"]))

    async def clear(self) -> None:
        await self._write(["clear"], is_idempotent=False)

    async def retain_changes(self, start: bytes, end: bytes | None, seconds: float) -> None:
        await self._write(["retain", start, end, seconds], is_idempotent=True)

    def changes(
        self, start: bytes = b"", end: bytes | None = None, after: bytes | None = None, follow: bool = True
    ) -> Any:
        check_span(start, end)
        if after is not None:
            check_bytes(after, "a cursor")
        return _Feed(self._hosts, start, end, after, bool(follow))

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000


class _Feed:
    """Every request carries the cursor, so any host can answer it."""

    def __init__(
        self, hosts: Hosts, start: bytes, end: bytes | None, after: bytes | None, follow: bool
    ) -> None:
        self._hosts, self._cursor, self._follow = hosts, after, follow
        self._request = ["changes", os.urandom(16), start, end]
        self._scope: trio.CancelScope | None = None
        self._has_ended = False

    def __aiter__(self) -> _Feed:
        return self

    async def __anext__(self) -> ChangePage:
        if self._scope is not None:
            raise trio.BusyResourceError("another task is reading this feed")
        try:
            with trio.CancelScope() as self._scope:
                while not self._has_ended:
                    reply = await self._hosts.repeat([*self._request, self._cursor, self._follow], poll=True)
                    if reply:
                        self._cursor = reply[1]
                        return ChangePage([Change(*each) for each in reply[0]], reply[1])
                    self._has_ended |= reply is None
        finally:
            self._scope = None
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self._has_ended = True
        if self._scope is not None:
            self._scope.cancel()
