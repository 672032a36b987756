"""Checks clients' requests and runs them on a `Database`. No part of a request is trusted."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Final, cast

import attrs
import trio

from multiraft.ranges.database import Database
from multiraft.ranges.feeds.reader import Feed
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.errors import Abort, UnknownFunction
from multiraft.ranges.model.functions import GET, PUT, VERSION, AnyFunction
from multiraft.ranges.model.limits import KEYS_MAX, check_key
from multiraft.ranges.model.tokens import Token
from multiraft.ranges.remote.sessions import Session, Sessions
from multiraft.ranges.remote.wire import POLL_S
from multiraft.ranges.requests.request import Seen, check_key_count
from multiraft.ranges.requests.scans import PAGE_BYTES, check_span
from multiraft.ranges.transactions.attempt import Restart
from multiraft.ranges.transactions.coordinator import ReadOnly
from multiraft.ranges.transactions.transaction import Transaction

READS: Final = ("read", "scan", "keys", "changes", "tx-read", "tx-scan")
"""Methods that can be run again if their reply has to wait for memory."""
SCANS_MAX: Final = 16
READ_BYTES: Final = 256
"""The memory for recording one read of a transaction, besides its key."""
WAIT_BYTES: Final = 16 << 10
"""The memory for one key's long poll, or one feed."""
FEEDS_BYTES: Final = 16 << 20


class Service:
    """Serves `functions` and the built-in ones. The host's other functions stay private."""

    def __init__(self, db: Database, functions: Mapping[str, AnyFunction]) -> None:
        self.sessions = Sessions(db._local.sender.tasks)
        self._db, self._functions = db, functions
        self._scans = trio.CapacityLimiter(SCANS_MAX)
        self._polls: set[trio.CancelScope] = set()
        self._feeds: dict[tuple[object, ...], tuple[Feed, int]] = {}
        """Feeds between two pages, oldest first. One that was evicted is made again from its cursor."""
        self._feeds_bytes = 0

    async def run(self, request: Any) -> Any:
        db = self._db
        match request:
            case ["ping"]:
                return None
            case ["read", list(calls), list(seen), bool(stale)] if calls or seen:
                return await self._read(self._calls(calls), _seen(seen), stale)
            case ["write", list(calls), list(seen), bytes(key)] if calls or seen:
                return [*await db._local.request(self._calls(calls), _seen(seen), key)]
            case ["settle", list(calls), bytes(key)] if calls:
                made = self._calls(calls)
                return await self._settle(db._local.token(key, made[0][1], made), [])
            case ["scan", start, end, int(limit), int(size), None | int() as tag, bool(stale)]:
                limit, size = min(limit, KEYS_MAX), min(max(size, 0), PAGE_BYTES)
                async with self._scans:
                    return await db.scan_page(
                        start, end, limit=limit, max_bytes=size, tag=_tag(tag), stale=stale
                    )
            case ["keys", int(cursor), int(count), None | int() as tag]:
                async with self._scans:
                    return await db.list_keys(cursor, min(max(count, 1), KEYS_MAX), tag=_tag(tag))
            case ["count"]:
                return await db.count()
            case ["clear"]:
                return await db.clear()
            case ["wait", list(seen)]:
                watched = _seen(seen)
                with self.sessions.holding(WAIT_BYTES * len(watched)), self._poll() as poll:
                    await db.wait(watched)
                return not poll.cancelled_caught
            case ["retain", start, end, seconds]:
                return await db.retain_changes(start, end, seconds)
            case ["changes", bytes(name), start, end, None | bytes() as after, bool(follow)]:
                return await self._changes(name, start, end, after, follow)
            case ["tx-settle", list(token)]:
                return await self._settle(self._token(token), [False])  # a commit stores [None]
            case ["tx-cancel", bytes(name)]:
                return self.sessions.use(name).scope.cancel()
            case ["tx-read" | "tx-scan" | "tx-end" as method, bytes(name), token, *rest] if len(name) <= 16:
                if token is not None:
                    self.sessions.begin(
                        name, partial(db._local.coordinator.transact, token=self._token(token))
                    )
                return await self._step(self.sessions.use(name), [method, *rest])
        raise TypeError("the request has an unknown method, or an argument of the wrong type")

    def _calls(self, calls: list[Any]) -> list[Call]:
        made = [*map(self._call, calls)]
        if sum(call[0] == GET for call in made) > 1:  # bounds the reply
            raise ValueError("a request can get only one value")
        return made

    def _call(self, call: Any) -> Call:
        match call:
            case [name, key] if name in (GET, VERSION):
                check_key(key)
                return name, key
            case [name, key, int(mark)] if name == VERSION and 0 <= mark < 1 << 64:
                check_key(key)
                return name, key, mark
            case [name, key, None | bytes() as value] if name == PUT:
                check_key(key)
                return name, key, value
            case [str(name), key, *args]:
                if name not in self._functions:
                    raise UnknownFunction(f"the host does not serve function {name!r:.100}; see --functions")
                return self._db._local.peers.make_call((self._functions[name], key, *args))
        raise TypeError("a call must be [function, key, *args]")

    def _token(self, token: object) -> Token:
        match token:
            case [bytes(key), None | bytes() as anchor, bytes(digest)]:
                if anchor is not None:
                    check_key(anchor)
                return self._db._local.token(key, anchor, digest)
        raise TypeError("a token must be [idempotency key, anchor, digest]")

    async def _read(self, calls: list[Call], seen: list[Seen], stale: bool) -> list[Any]:
        if self._db._local.peers.writes(calls):
            raise ValueError("a function is read_only in the client but not on the host")
        if stale and len(calls) == 1 and not seen:
            return [*await self._db._local.read(calls[0], True)]
        return [*await self._db._local.request(calls, seen, None)]

    async def _settle(self, token: Token, barred: list[Any]) -> list[Any]:
        """Return the results stored under a key. Else store `barred` to stop a late request; return []."""
        results = [*await self._db._local.sender.request((), True, token=token._replace(results=barred))]
        return [] if results == barred else results

    # --- transactions -----------------------------------------------------------------------------

    async def _step(self, session: Session, request: Sequence[Any]) -> Any:
        if (tx := await session.steps.attempt()) is None:
            raise ValueError("the transaction has ended")
        match request:
            case ["tx-read", list(calls)]:
                made = self._calls(calls)
                keys = [*dict.fromkeys(call[1] for call in made)]
                self._record(session, tx, keys)
                return await tx._execute(keys, made)
            case ["tx-scan", bytes(start), None | bytes() as end, int(limit)] if limit > 0:
                start = check_span(start, end, limit)
                if end is not None and end <= start:
                    raise ValueError("the span is empty")
                self.sessions.charge(session, len(start) + len(end or b"") + READ_BYTES)
                async with self._scans:
                    page = await tx._page(start, end, min(limit, KEYS_MAX + 1))
                self._record(session, tx, [key for key, _ in page.items])
                return page
            case ["tx-end", "commit" | "validate" | "fail" | "restart" as verdict, list(calls), result]:
                return await self._end(session, tx, verdict, calls, result)
        raise TypeError("a transaction's request has an argument of the wrong type")

    def _record(self, session: Session, tx: Transaction, keys: list[bytes]) -> None:
        self.sessions.charge(session, sum(map(len, keys)) + READ_BYTES * len(keys))
        tx._use(keys)

    async def _end(
        self, session: Session, tx: Transaction, verdict: str, calls: list[Any], result: Any
    ) -> Any:
        """Returns ["done", result], ["again", None], or ["failed", None] if the body's exception stands."""
        failed = Abort()
        error: Exception | None = {"fail": failed, "restart": Restart("a read was refused")}.get(verdict)
        try:
            for call in self._calls(calls):
                tx._buffer(call)
        except Exception as invalid:
            error = invalid
        try:
            again = await session.steps.report(ReadOnly() if verdict == "validate" else result, error)
        except trio.Cancelled:
            session.scope.cancel()  # its writes are accounted for only as part of this request
            raise
        except Abort as raised:
            if raised is not failed:
                raise
            return ["failed", None]
        if again is None:
            return ["done", None if verdict == "validate" else session.steps.result]
        session.steps.result = None
        self.sessions.release(session)
        return ["again", None]

    # --- long polls -------------------------------------------------------------------------------

    @contextmanager
    def _poll(self) -> Iterator[trio.CancelScope]:
        with trio.move_on_after(POLL_S) as scope:
            self._polls.add(scope)
            try:
                yield scope
            finally:
                self._polls.remove(scope)

    def end_polls(self) -> None:
        for scope in self._polls:
            scope.cancel()

    async def _changes(
        self, name: bytes, start: bytes, end: bytes | None, after: bytes | None, follow: bool
    ) -> Any:
        """Returns [changes, cursor]; [] if nothing has happened; None at the end."""
        check_span(start, end)
        feed = self._take_feed((name, start, end, after, follow))
        feed = feed or cast("Feed", self._db.changes(start, end, after=after, follow=follow))
        reply: list[Any] = []
        with self.sessions.holding(feed.memory_bytes()), self._poll() if follow else nullcontext():
            if (page := await anext(feed, None)) is None:
                return None
            after = page.cursor
            reply = [[attrs.astuple(each, recurse=False) for each in page.changes], after]
        size = WAIT_BYTES + feed.memory_bytes() + sum(len(each or b"") for each in (name, start, end, after))
        self._take_feed((name, start, end, after, follow))
        self._feeds[name, start, end, after, follow] = feed, size
        self._feeds_bytes += size
        while self._feeds_bytes > FEEDS_BYTES:
            self._take_feed(next(iter(self._feeds)))
        return reply

    def _take_feed(self, position: tuple[object, ...]) -> Feed | None:
        feed, size = self._feeds.pop(position, (None, 0))
        self._feeds_bytes -= size
        return feed


def _seen(pairs: list[Any]) -> list[Seen]:
    check_key_count(len(pairs))
    for key, *numbers in pairs:
        check_key(key)
        if not all(type(each) is int and 0 <= each < 1 << 64 for each in numbers):
            raise TypeError("a version must be an unsigned integer")
    return [Seen(*pair) for pair in pairs]


def _tag(tag: int | None) -> int | None:
    if tag is not None and not 0 <= tag <= 255:
        raise ValueError("a tag must be between 0 and 255")
    return tag
