"""`connect_cluster`: the calls of a `Cluster` on ranges, sent to hosts over the network."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from uuid import UUID

from multiraft.cluster import requests
from multiraft.cluster.model.arguments import (
    check_bytes,
    check_group,
    check_range,
    checked_pairs,
    partly_applied,
    raw_idempotency_key,
)
from multiraft.cluster.scans import Part, Parts
from multiraft.config import TlsConfig
from multiraft.database_errors import Abort, unless_aborted
from multiraft.entries import RangeEntries
from multiraft.error_kinds import Kind, kind_of
from multiraft.errors import MultiraftError, OutcomeUnknown, ProposalDropped
from multiraft.records import UNKNOWN_REQUEST
from multiraft.remote import wire
from multiraft.remote.driver import Driver, TrioDriver
from multiraft.remote.failures import Failed, uncertain
from multiraft.remote.hints import Hints
from multiraft.remote.hosts import Hosts, Retry
from multiraft.remote.link import CALLS, QUIET_S, Request
from multiraft.remote.messages import Message, Ping
from multiraft.remote.settings import ATTEMPT_S, TIMEOUT_S, Remote, configure
from multiraft.runtime.threads import require_trio, run_in_thread
from multiraft.types import GroupId, Index

WINDOW_PAIRS: Final = 512
WINDOW_BYTES: Final = 1 << 20
"""What one request of `propose_many` has, unless it is a single proposal."""


@asynccontextmanager
async def connect_cluster(
    addresses: Sequence[str],
    *,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    tls: TlsConfig | None = None,
    timeout_s: float = TIMEOUT_S,
    attempt_s: float = ATTEMPT_S,
    direct: bool | None = None,
) -> AsyncIterator[ClusterClient]:
    """Connect to the `--http` addresses of hosts that run `multiraft serve --machines`.

    When a host fails, calls continue on the next one. Arguments and errors are those of
    `multiraft.ranges.connect`.
    """
    require_trio("connect_cluster")
    options = partial(configure, token=token, token_file=token_file, tls=tls, direct=direct)
    options = partial(options, timeout_s=timeout_s, attempt_s=attempt_s)
    async with connected_cluster(for_cluster(await run_in_thread(options, addresses))) as cluster:
        yield cluster


def for_cluster(remote: Remote) -> Remote:
    return replace(remote, path=wire.CLUSTER_PATH)


def cluster_hosts(remote: Remote, driver: Driver) -> Hosts:
    return Hosts(remote, driver, requests.FindEnd)


@asynccontextmanager
async def connected_cluster(remote: Remote) -> AsyncIterator[ClusterClient]:
    with closing(cluster_hosts(remote, TrioDriver())) as hosts:
        await hosts.repeat(Ping())
        yield ClusterClient(lambda: hosts)


class _OverPost(Exception):
    """A proposal without an idempotency key was not sent, because its link has no WebSocket."""


class ClusterClient:
    """Made by `connect_cluster`. The calls are those of `Cluster`.

    An exception of the machine's `query` or `check_proposal` arrives as a `MultiraftError` that names it.
    A `TypeError` may arrive as it is.
    """

    def __init__(self, hosts: Callable[[], Hosts]) -> None:
        self._hosts, self._seen = hosts, Hints()

    async def propose(
        self, key: bytes, data: bytes, *, idempotency_key: bytes | str | UUID | None = None
    ) -> Any:
        """Apply `data` in the range that owns `key`, and return the result of its `apply`.

        With an `idempotency_key`, a proposal whose reply is lost is sent again, and applied once. Without
        one, that raises `OutcomeUnknown`: when its connection breaks, or after `timeout_s` of silence.
        """
        check_bytes(key)
        check_bytes(data, "a proposal")
        if idempotency_key is None:
            try:
                return self._result(await self._send_once(requests.Propose(key, data, None)))
            except _OverPost:
                pass
            return (await self._propose_over_post([(key, data)]))[0]
        request = requests.Propose(key, data, raw_idempotency_key(idempotency_key))
        return self._result(await self._hosts().resend(request, is_idempotent=True))

    async def propose_many(self, proposals: Iterable[tuple[bytes, bytes]]) -> list[Any]:
        """Propose several `(key, data)` pairs and return their results in order.

        Proposals for one key apply in order. If one fails while others may be applied, its error is also an
        `OutcomeUnknown`.
        """
        results, aborted = [], None
        for window in _windows(checked_pairs(proposals)):
            try:
                results += await self._propose_window(window)
            except Abort as error:  # it undoes only its own proposal, wherever the windows end
                aborted = aborted or error
            except MultiraftError as error:
                if results or aborted:
                    raise partly_applied(error) from None
                raise
        if aborted is not None:
            raise aborted
        return results

    async def _propose_window(self, pairs: list[tuple[bytes, bytes]]) -> Any:
        with suppress(_OverPost):
            return self._result(await self._send_once(requests.ProposeMany(pairs)))
        return await self._propose_over_post(pairs)

    async def _propose_over_post(self, pairs: list[tuple[bytes, bytes]]) -> Any:
        """With idempotency keys, because a proxy that loses a reply may send the request to another host."""
        request = requests.ProposeOnce(pairs, os.urandom(requests.ONCE_BYTES))
        try:
            try:
                return self._result(await self._hosts().resend(request, is_idempotent=True))
            except TypeError as error:
                if str(error) != UNKNOWN_REQUEST:
                    raise
            return await self._propose_each(pairs)
        except ProposalDropped as error:
            if kind_of(error) is not Kind.NO_RECEIPTS:
                raise
            raise ProposalDropped(
                f"{error}. This client needs them because it has no WebSocket, and a proxy may repeat a "
                "POST: let WebSockets pass, or add that method"
            ) from None

    async def _propose_each(self, pairs: list[tuple[bytes, bytes]]) -> list[Any]:
        """For a host of 0.7."""
        results = []
        for key, data in pairs:
            try:
                results.append(await self.propose(key, data, idempotency_key=os.urandom(requests.ONCE_BYTES)))
            except Abort as error:
                results.append(error.as_result())
            except MultiraftError as error:
                raise partly_applied(error) if results else error from None
        return [*map(unless_aborted, results)]

    async def query(self, key: bytes, request: Any, *, stale: bool = False) -> Any:
        """Query the range that owns `key`: linearizably, or from the nearest replica if `stale`."""
        check_bytes(key)
        return self._result(await self._hosts().repeat(requests.Query(key, request, bool(stale))))

    def scan(self, start: bytes, end: bytes | None, request: Any) -> AsyncIterator[Part]:
        """Query each range from `start` to `end`. `request` may be a function of each part's bounds."""
        return Parts(
            self._ask_range, lambda key: self._hosts().repeat(requests.FindEnd(key)), start, end, request
        )

    def entries(self, key: bytes, after: int = 0, *, group: GroupId | None = None) -> RangeEntries:
        """Iterate over the committed proposals of the range that owns `key`, in order, and wait for more."""
        check_bytes(key)
        check_group(group)
        return _Entries(self._hosts, key, after, group)

    async def create_range(self, start: bytes, end: bytes | None) -> GroupId:
        """Create a range with an empty machine, unless exactly this one exists. Returns its group's id."""
        check_range(start, end)
        return int(await self._hosts().resend(requests.CreateRange(start, end), is_idempotent=True))

    async def drop_range(self, start: bytes, *, force: bool = False) -> None:
        """Permanently delete the range that starts at `start`. After `OutcomeUnknown`, call it again."""
        check_bytes(start)
        await self._send_once(requests.DropRange(start, bool(force)))  # a repeat might meet a new range there

    def leader_of(self, key: bytes) -> str | None:
        """The listen address of the host that led the key's range at the last call on it, or None."""
        check_bytes(key)
        return self._seen.leaders.get(key)

    async def _open_export(self, key: bytes) -> Any:
        return await self._hosts().repeat(requests.OpenExport(key))

    async def _read_export(self, address: str, name: str, offset: int) -> Any:
        return await self._hosts().repeat(requests.ReadExport(address, name, offset))

    async def _tenant_names(self) -> list[str]:
        names, has_more = list[str](), True
        while has_more:
            page, has_more = await self._hosts().repeat(requests.ListTenants(names[-1] if names else ""))
            names += page
        return names

    async def _ask_range(self, key: bytes, request: Any) -> Any:
        return self._result(await self._hosts().repeat(requests.QueryPart(key, request)))

    def _result(self, fields: Sequence[Any]) -> Any:
        reply = requests.Located.trusted(fields)
        if reply.start is not None:
            self._seen.learn(reply.start, reply.end, reply.leader)
        return reply.result

    async def _send_once(self, message: Message) -> Any:
        """Try again only while no host can have applied it."""
        retry = Retry(hosts := self._hosts(), is_repeatable=False)
        while True:
            link, is_sent = hosts.link_for(message, retry), False
            try:
                # A client may notice only when it sends that an idle connection was closed.
                if time.monotonic() > link.answered_at + QUIET_S:
                    await link.call(Request(Ping(), CALLS, retry.attempt_s))
                    link.answered_at = time.monotonic()
                if link.frames is None and isinstance(message, (requests.Propose, requests.ProposeMany)):
                    raise _OverPost
                is_sent = True
                result = await link.call(Request(message, CALLS, retry.attempt_s, retry.wait_s))
            except Failed as failure:
                if is_sent and failure.is_unknown:
                    error = failure.error
                    raise error if isinstance(error, OutcomeUnknown) else uncertain(error) from None
                await retry.after(failure)
            else:
                link.answered_at = time.monotonic()
                return result


class _Entries(RangeEntries):
    def __init__(self, hosts: Callable[[], Hosts], key: bytes, after: Index, group: GroupId | None) -> None:
        super().__init__(lambda *place: hosts().repeat(requests.Entries(*place)), key, after, group)
        self._hosts = hosts

    async def _checkpoint(self) -> None:
        await self._hosts().driver.checkpoint()


def _windows(pairs: list[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    first = size = 0
    for at, (key, data) in enumerate(pairs):
        if at > first and (at - first == WINDOW_PAIRS or size + len(key) + len(data) > WINDOW_BYTES):
            yield pairs[first:at]
            first, size = at, 0
        size += len(key) + len(data)
    if pairs:
        yield pairs[first:]
