"""Transactions of a client: it runs the body and buffers the writes, and one host coordinates."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from multiraft.errors import MultiraftError
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.errors import TransactionTooLarge
from multiraft.ranges.model.limits import KEY_BYTES_MAX
from multiraft.ranges.model.tokens import IdempotencyKey
from multiraft.ranges.remote.hosts import Connection, Failed, Hosts, Retry, uncertain
from multiraft.ranges.remote.keys import encode_key
from multiraft.ranges.requests.scans import Page
from multiraft.ranges.transactions.attempt import Restart
from multiraft.ranges.transactions.coordinator import Body
from multiraft.ranges.transactions.transaction import Catalog, Transaction

CANCEL_S: Final = 0.1
"""How long a cancelled transaction tries to tell its host, which otherwise waits for the idle timeout."""


async def transact(
    hosts: Hosts, catalog: Catalog, body: Body, key: IdempotencyKey | None, digest: bytes
) -> Any:
    """Run a transaction, and start again on another host if its coordinator fails."""
    retry, in_doubt = Retry(hosts), False
    try:
        while True:
            try:
                async with hosts.connection(hosts.transactions) as connection:
                    session = _Session(connection, retry, key, digest)
                    return await session.run(catalog, body)
            except Failed as failure:
                failure.is_unknown &= session.is_committing
                if key is not None:
                    in_doubt |= failure.is_unknown
                    await retry.after(failure)
                elif await hosts.settle(["tx-settle", session.token], failure, retry):
                    return session.result
    except Exception as error:
        if in_doubt:
            raise uncertain(error) from error
        raise


class _Session:
    """The attempts on one host."""

    def __init__(
        self, connection: Connection, retry: Retry, key: IdempotencyKey | None, digest: bytes
    ) -> None:
        self.token: list[bytes | None] = [encode_key(key), None, digest]
        self.result: Any = None
        self.is_committing = False
        self._connection, self._retry, self._has_key = connection, retry, key is not None
        self._name, self._lock = os.urandom(16), trio.Lock()
        self._has_sent = self._has_begun = self._has_ended = False
        self._failure: Failed | None = None

    async def send(self, method: str, near: bytes | None, *arguments: object) -> Any:
        async with self._lock:
            if self._failure is not None:
                raise self._failure
            if not self._has_key and not self._has_begun:
                # Store the outcome in a range that the transaction uses anyway.
                self.token[1] = self.token[1] or near
            # A token begins the transaction. It must not be sent after any read has been answered: a host
            # that has restarted would begin again, and commit without validating that read.
            request = [method, self._name, None if self._has_begun else self.token, *arguments]
            self._has_sent = True  # the host may open the transaction even if no reply is read
            try:
                reply = await self._connection.send(request, self._retry.attempt_s)
            except Failed as failure:
                self._failure = failure
                raise
            except MultiraftError:  # such as Abort, which tells the body something about a key
                self._has_begun = True
                raise
            self._has_begun = True
            return reply

    async def run(self, catalog: Catalog, body: Body) -> Any:
        try:
            while not self._has_ended:  # the host limits the attempts
                await self._attempt(_ClientTransaction(catalog, self), body)
        finally:
            if self._has_sent and not self._has_ended and self._failure is None:
                with trio.CancelScope(shield=True), suppress(Failed, MultiraftError):
                    await self._connection.send(["tx-cancel", self._name], CANCEL_S)
        return self.result

    async def _attempt(self, tx: _ClientTransaction, body: Body) -> None:
        error: Exception | None
        try:
            self.result, error = await body(tx), tx._too_large
        except Exception as raised:
            error = raised
        finally:
            tx._is_open = False
        if tx.must_restart or error is not None:
            verdict, calls, stored = "restart" if tx.must_restart else "fail", [], None
        else:
            verdict = "commit" if tx._calls or self._has_key else "validate"
            calls, stored = tx._calls, self.result if self._has_key else None
        self.is_committing = verdict == "commit"
        try:
            state, stored = await self.send("tx-end", calls[0][1] if calls else None, verdict, calls, stored)
        except Failed:
            if isinstance(error, TransactionTooLarge):  # the host has dropped it, and so would the next one
                raise error from None
            raise
        self.is_committing, self._has_ended = False, state != "again"
        if state == "failed" and error is not None:
            raise error
        if self._has_key:
            self.result = stored


class _ClientTransaction(Transaction):
    def __init__(self, catalog: Catalog, session: _Session) -> None:
        super().__init__(catalog)
        self.must_restart = False
        self._session = session

    async def _send(self, method: str, near: bytes | None, *arguments: object) -> Any:
        try:
            return await self._session.send(method, near, *arguments)
        except (Failed, Restart) as error:
            self.must_restart = True  # even if the body catches it
            raise Restart(f"this attempt will be repeated: {error}") from None

    async def _execute(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        return [*await self._send("tx-read", keys[0], calls)] if keys else []

    async def _page(self, start: bytes, end: bytes | None, limit: int) -> Page:
        items, *rest = await self._send("tx-scan", start[:KEY_BYTES_MAX], start, end, limit)
        return Page([*map(tuple, items)], *rest)
