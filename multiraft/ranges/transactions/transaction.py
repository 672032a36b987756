"""What a transaction's body sees: reads that are recorded for validation, and buffered writes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Protocol, TypeVar, TypeVarTuple

import trio

from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.errors import Abort, FunctionFailed, TransactionTooLarge, WatchConflict
from multiraft.ranges.model.functions import GET, PUT, VERSION
from multiraft.ranges.model.item import Item, Pair, overlay
from multiraft.ranges.model.limits import KEYS_MAX, check_bytes, check_key
from multiraft.ranges.model.spans import within
from multiraft.ranges.model.values import dumps
from multiraft.ranges.requests.request import (
    OVERHEAD_BYTES,
    Invocation,
    Read,
    Seen,
    SeenSpan,
    check_key_count,
    check_seen,
    check_size,
)
from multiraft.ranges.requests.scans import Page, check_span, read_page
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.transactions.attempt import Attempt, Work
from multiraft.ranges.transactions.reads import read_ranges

Ts = TypeVarTuple("Ts")
R = TypeVar("R")


class Catalog(Protocol):
    """The functions that a caller can use."""

    def make_call(self, invocation: Invocation) -> Call: ...

    def writes(self, calls: Sequence[Call]) -> bool: ...


class Transaction(ABC):
    """One attempt of `Database.transact`. Reads are awaited; writes are buffered until the body returns.

    Every method raises `TransactionTooLarge` beyond 10,000 keys or 8 MiB of writes.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._calls: list[Call] = []
        self._written: dict[bytes, list[Call]] = {}
        """For each key, the buffered calls since its last put or delete."""
        self._keys: set[bytes] = set()
        self._size = 0
        self._too_large: TransactionTooLarge | None = None
        self._is_open = True

    async def get(self, key: bytes) -> bytes | None:
        """Return a key's value, after this transaction's puts and deletes.

        Raises:
            ValueError: The key has a buffered `call`.
        """
        check_key(key)
        if key in self._written:
            await trio.lowlevel.checkpoint()
            return self._buffered(key)
        value: bytes | None = (await self._run([(GET, key)]))[0]
        return value

    async def scan(self, start: bytes, end: bytes | None, *, limit: int | None = None) -> list[Pair]:
        """Return up to `limit` keys and values with `start <= key < end`, after buffered puts and deletes.

        Raises:
            ValueError: A key in the span has a buffered `call`.
        """
        at: bytes | None = check_span(start, end, limit)
        self._use(())
        found: list[Pair] = []
        wanted = KEYS_MAX + 1 if limit is None else limit
        while at is not None and (end is None or at < end) and len(found) < wanted:
            page = await self._page(at, end, wanted - len(found))
            self._use(key for key, _ in page.items)
            own = {key: self._buffered(key) for key in self._written if within(key, at, page.end)}
            found += islice(overlay(iter(page.items), own, at, page.end), wanted - len(found))
            at = page.end
        return found

    async def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Return the result of a read-only function.

        Raises:
            ValueError: The function is not read-only, or this transaction has written the key.
        """
        call = self._catalog.make_call((function, key, *args))
        if self._catalog.writes([call]):
            raise ValueError(f"function {call[0]!r} is not read_only; use call() or preview()")
        if key in self._written:
            raise ValueError(f"key {key!r} was written in this transaction; use preview()")
        result: R = (await self._run([call]))[0]
        return result

    async def preview(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Like `call`, but also return the result that the call will have.

        A replica runs the key's buffered calls and this one without storing anything. That counts as a read
        of the key. `item.now_ms` can be later when the transaction commits.
        """
        result: R = (await self.preview_many([(function, key, *args)]))[0]
        return result

    async def preview_many(self, calls: Iterable[Invocation]) -> list[Any]:
        """`preview` for several `(function, key, *args)`, with one request for each range."""
        made = [*map(self._catalog.make_call, calls)]
        results = await self._run(made)
        for call in made:
            if self._catalog.writes([call]):
                self._buffer(call)
        return results

    async def check(self, seen: Sequence[Seen]) -> None:
        """Raise `WatchConflict` if a key has changed since `Database.watch`. Counts as a read of the keys."""
        check_seen(seen)
        versions = await self._run([(VERSION, each.key, *each.encode()[2:]) for each in seen])
        for each, version in zip(seen, versions, strict=True):
            if each.version != max(version, 0):
                raise WatchConflict(f"key {each.key!r} has changed")

    def put(self, key: bytes, value: bytes) -> None:
        """Replace the whole item by a value."""
        check_key(key)
        check_bytes(value, "a value")
        self._buffer((PUT, key, value))

    def delete(self, key: bytes) -> None:
        """Delete the item."""
        check_key(key)
        self._buffer((PUT, key, None))

    def call(self, function: Callable[[Item, *Ts], Any], key: bytes, *args: *Ts) -> None:
        """Run a function when the transaction commits. If it raises, nothing is applied."""
        self._buffer(self._catalog.make_call((function, key, *args)))

    def _buffer(self, call: Call) -> None:
        key = call[1]
        self._use((key,), max(len(dumps(call)) - OVERHEAD_BYTES, OVERHEAD_BYTES))
        self._calls.append(call)
        if call[0] == PUT:
            self._written.pop(key, None)
        self._written.setdefault(key, []).append(call)

    def _buffered(self, key: bytes) -> bytes | None:
        name, _, *arguments = self._written[key][-1]
        if name != PUT:
            raise ValueError(
                f"key {key!r} cannot be read after call() in the same transaction; use preview()"
            )
        value: bytes | None = arguments[0]
        return value

    def _use(self, keys: Iterable[bytes], size: int = 0) -> None:
        if not self._is_open:
            raise RuntimeError(
                "the transaction has ended; use it only inside the function given to transact()"
            )
        self._keys.update(keys)
        self._size += size
        try:
            check_key_count(len(self._keys))
            check_size(self._size)
        except TransactionTooLarge as error:
            self._too_large = error
            raise

    async def _run(self, calls: Sequence[Call]) -> list[Any]:
        """Run calls on top of the buffered ones without storing anything, and record the reads."""
        keys = [*dict.fromkeys(call[1] for call in calls)]
        self._use(keys)
        earlier = [call for key in keys for call in self._written.get(key, ())]
        return (await self._execute(keys, [*earlier, *calls]))[len(earlier) :]

    @abstractmethod
    async def _execute(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        """Run calls on the stored items, and record the reads of their `keys`."""

    @abstractmethod
    async def _page(self, start: bytes, end: bytes | None, limit: int) -> Page:
        """Read and record one page of stored items."""


class HostTransaction(Transaction):
    """An attempt on the coordinating host."""

    def __init__(self, sender: Sender, age: bytes, locking: Attempt | None) -> None:
        super().__init__(sender.peers)
        self._sender, self._age, self._locking = sender, age, locking
        self._versions: dict[Seen, None] = {}
        self._spans: list[SeenSpan] = []
        self._locked: set[bytes] = set()
        self._read_requests = 0

    async def _page(self, start: bytes, end: bytes | None, limit: int) -> Page:
        await self._sender.peers.require_upgrade("a scan in a transaction")
        if self._locking is not None:
            _, _, end = next(self._sender.router.ranges.cut(start, end))
            await self._locking.lock([(start, end)])
        page = await read_page(self._sender, start, end, limit, age=self._age)
        self._spans.append(SeenSpan(start, page.end, page.mark, [key for key, _ in page.items]))
        self._read_requests += 1
        return page

    async def _execute(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        if self._locking is not None and (new := [key for key in keys if key not in self._locked]):
            await self._locking.lock(new)
            self._locked.update(new)
        try:
            return await self._read(keys, calls)
        except (Abort, FunctionFailed, TransactionTooLarge):
            # A failure also tells the body something about the keys, but comes without their versions. So
            # read those, and fail again between that read and its validation.
            await self._read(keys, ())
            self._read_requests += 1
            return await self._read(keys, calls)

    async def _read(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        work = Work(dict(enumerate([*((VERSION, key) for key in keys), *calls])))
        results, requests = await read_ranges(self._sender, work, self._age)
        self._read_requests += requests
        self._versions |= {Seen(key, results[at]): None for at, key in enumerate(keys)}
        for at, call in enumerate(calls, len(keys)):
            if call[0] == VERSION and len(call) > 2 and results[at] < 0:  # the watch lasts until the commit
                self._versions[Seen.of(call[1], results[at])] = None
        return [results[at] for at in range(len(keys), len(results))]

    def _reads(self) -> list[Read]:
        return [*self._versions, *self._spans]
