"""What a transaction's body sees: reads that are recorded for validation, and buffered writes."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import cached_property
from itertools import islice
from typing import Any, Protocol, TypeVar, TypeVarTuple

import trio

from multiraft.database_errors import Abort, FunctionFailed, TransactionTooLarge, WatchConflict
from multiraft.error_kinds import Kind, kind_of
from multiraft.ranges.machine.execution import expires_at_once, result_bytes
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.effects import Layer, field_bytes, unpack
from multiraft.ranges.model.functions import EFFECT, GET, PUT, STANDARD, VERSION, AnyFunction, frees_space
from multiraft.ranges.model.item import Effect, Item, Pair, overlay
from multiraft.ranges.model.limits import KEYS_MAX, check_bytes, check_key, checked_keys, key_before
from multiraft.ranges.model.outcomes import AGAIN, error_of
from multiraft.ranges.model.spans import Span, within
from multiraft.ranges.model.standard import ADD, INSERT, PUT_TTL, checked_amount, ttl_ms
from multiraft.ranges.model.timing import Window
from multiraft.ranges.reads.scans import Page, checked_span, read_page, rest_of
from multiraft.ranges.requests.previews import Preview, Previewed, preview_ranges
from multiraft.ranges.requests.request import (
    OVERHEAD_BYTES,
    Invocation,
    Read,
    Seen,
    SeenSpan,
    check_key_count,
    check_size,
    checked_seen,
)
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.transactions.attempt import Attempt
from multiraft.ranges.transactions.contention import KEYS_NOTED
from multiraft.ranges.transactions.latches import Holder
from multiraft.ranges.transactions.reads import read_ranges
from multiraft.ranges.transactions.work import Work
from multiraft.ranges.transactions.writes import Writes
from multiraft.values import dumps, unshared

Ts = TypeVarTuple("Ts")
R = TypeVar("R")


class Catalog(Protocol):
    """The functions that a caller can use."""

    def make_call(self, invocation: Invocation) -> Call: ...

    def writes(self, calls: Sequence[Call]) -> bool: ...

    @property
    def functions(self) -> Mapping[str, AnyFunction]: ...


class Transaction(ABC):
    """One attempt of `Database.transact`. Reads are awaited; writes are buffered until the body returns.

    Every method raises `TransactionTooLarge` beyond 10,000 keys or 8 MiB of writes.
    """

    _meter: Callable[[int], None] | None = None
    """Told the bytes of all previews' results and effects so far. It may raise."""
    _result_bytes = 0
    _reply_bytes_max = 0
    """What the client can receive of one read or preview, if the body runs in a client."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._writes = Writes()
        self._written = self._writes.by_key
        self._previews = 0
        self._keys: set[bytes] = set()
        self._size = 0
        self._too_large: TransactionTooLarge | None = None
        self._is_open = True

    @cached_property
    def _turn(self) -> AbstractAsyncContextManager[object]:
        """Previews run in the order in which they were called."""
        return trio.StrictFIFOLock()

    @property
    def _calls(self) -> list[Call]:
        return self._writes.calls()

    async def _checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()

    async def get(self, key: bytes) -> bytes | None:
        """Return a key's value, after this transaction's puts and deletes.

        Raises:
            ValueError: The key has a buffered `call`.
        """
        key = check_key(key)
        if key in self._written:
            await self._checkpoint()
            return self._writes.value(key)
        value: bytes | None = (await self._run([(GET, key)]))[0]
        return value

    async def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """`get` for several keys, with one request for each range."""
        keys = checked_keys(keys)
        found = {key: self._writes.value(key) for key in keys if key in self._written}
        stored = [key for key in dict.fromkeys(keys) if key not in found]
        found.update(zip(stored, await self._run([(GET, key) for key in stored]), strict=True))
        return [found[key] for key in keys]

    async def scan(
        self, start: bytes, end: bytes | None, *, reverse: bool = False, limit: int | None = None
    ) -> list[Pair]:
        """Return up to `limit` keys and values with `start <= key < end`, after buffered puts and deletes.

        Raises:
            ValueError: A key in the span has a buffered `call`.
        """
        return await self._scan(start, end, reverse, limit, values=True)

    async def _scan(
        self, start: bytes, end: bytes | None, reverse: bool, limit: int | None, *, values: bool
    ) -> list[Pair]:
        start, end = checked_span(start, end, limit)
        self._use(())
        if reverse:
            self._check_current("a reverse scan")
        span, found = (start, end) if end is None or start < end else None, list[Pair]()
        wanted = KEYS_MAX + 1 if limit is None else limit
        while span is not None and len(found) < wanted:
            page = await self._page(*span, wanted - len(found), bool(reverse))
            self._use(key for key, _ in page.items)
            read = (page.end or b"", span[1]) if reverse else (span[0], page.end)
            own = {key: self._writes.value(key) for key in self._written if within(key, *read)}
            pairs = islice(overlay(iter(page.items), own, *read, reverse), wanted - len(found))
            found += pairs if values else ((key, b"") for key, _ in pairs)
            span = rest_of(span, page, reverse)
        return found

    async def insert(self, key: bytes, value: bytes, *, ttl: float | None = None) -> bool:
        """`put` unless the key exists. Returns whether it did, so it counts as a read."""
        value = check_bytes(value, "a value")
        self._check_current("insert()")
        return bool(await self.preview(STANDARD[INSERT], key, value, 0 if ttl is None else ttl_ms(ttl)))

    async def add(self, key: bytes, amount: int = 1) -> int:
        """Like `Database.add`. It returns the new total, so it counts as a read."""
        self._check_current("add()")
        return int(await self.preview(STANDARD[ADD], key, checked_amount(amount)))

    async def delete_range(self, start: bytes, end: bytes | None) -> int:
        """Delete the keys that `scan` finds, and return their number."""
        found = await self._scan(start, end, False, None, values=False)
        for key, _ in found:
            self.delete(key)
        return len(found)

    async def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Return the result of a read-only function.

        Raises:
            ValueError: The function is not read-only, or this transaction has written the key.
        """
        call = self._catalog.make_call((function, key, *args))
        if self._catalog.writes([call]):
            raise ValueError(f"function {call[0]!r} is not read_only; use call() or preview()")
        if call[1] in self._written:
            raise ValueError(f"key {key!r} was written in this transaction; use preview()")
        result: R = (await self._run([call]))[0]
        return result

    async def preview(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Like `call`, but also return the result that the call will have.

        A replica runs the key's buffered calls and this one without storing anything. That counts as a read
        of the key, and exactly those changes are committed. Concurrent previews run in order.
        """
        result: R = (await self.preview_many([(function, key, *args)]))[0]
        return result

    async def preview_many(self, calls: Iterable[Invocation]) -> list[Any]:
        """`preview` for several `(function, key, *args)`, with one request for each range."""
        made = [*map(self._catalog.make_call, calls)]
        keys, position = [*dict.fromkeys(call[1] for call in made)], self._writes.reserve(len(made))
        self._use(keys)
        if not (self._previews or self._catalog.writes(made) or any(key in self._written for key in keys)):
            return self._metered(await self._execute(keys, made))
        self._previews += 1
        try:
            async with self._turn:
                return self._metered(await self._preview_at(position, keys, made))
        finally:
            self._previews -= 1

    def _metered(self, results: list[Any]) -> list[Any]:
        if self._meter is not None:
            self._result_bytes += result_bytes(results)
            self._meter(self._result_bytes + self._writes.written_bytes)
        return results

    async def _preview_at(self, position: int, keys: Sequence[bytes], made: Sequence[Call]) -> list[Any]:
        self._use(())
        writes, name = self._writes, random.SystemRandom().getrandbits(128).to_bytes(16)
        earlier = sorted(each for key in keys for each in writes.before(key, position)[1].items())
        calls = [*(call for _, call in earlier), *made]
        for by_name in (True, False):
            answer = await self._preview(Preview(calls, writes.bases(keys, position, by_name=by_name), name))
            if answer is None:
                results = await self._execute(keys, calls)
                for at, call in enumerate(made, position):
                    if self._catalog.writes([call]):
                        self._buffer(call, at)
                return results[len(earlier) :]
            failure, results, packed = answer
            if failure is None or failure[0] != AGAIN:
                break
        if failure is not None:
            raise error_of(*failure)
        effects, written = {each[0]: unpack(each) for each in packed}, dict[bytes, list[Call]]()
        for call in calls:
            if self._catalog.writes([call]) and (call[0] != INSERT or call[1] in effects):
                written.setdefault(call[1], []).append(call)
        for at, key in enumerate(keys, position):
            if key in effects or key in written or any(writes.before(key, at)):
                self._fold(key, at, effects.get(key), written.get(key, ()), name)
        self._use((), sum(_size(call) for call in made if self._catalog.writes([call])))
        return results[len(earlier) :]

    def _fold(
        self, key: bytes, at: int, effect: Effect | None, calls: Sequence[Call], name: bytes | None
    ) -> None:
        draft = self._writes.fold(key, at, effect)
        draft.name = name
        draft.frees_space &= all(frees_space(call, self._catalog.functions) for call in calls)
        if calls:
            draft.is_put = calls[-1][0] in (PUT, PUT_TTL, INSERT, ADD)

    def _copy(self, item: Item) -> Copy:
        """For the store's scripts. `item` must be all that a preview has just shown of its key."""
        return Copy(self, item)

    async def check(self, seen: Sequence[Seen]) -> None:
        """Raise `WatchConflict` if a key has changed since `Database.watch`. Counts as a read of the keys."""
        seen = checked_seen(seen)
        versions = await self._run([(VERSION, each.key, *each.encode()[2:]) for each in seen])
        for each, version in zip(seen, versions, strict=True):
            if each.version != max(version, 0):
                raise WatchConflict(f"key {each.key!r} has changed")

    def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> None:
        """Replace the whole item by a value, which expires after `ttl` seconds."""
        key, value = check_key(key), check_bytes(value, "a value")
        if ttl is not None:
            self._check_current("put(ttl=)")
        self._buffer((PUT, key, value) if ttl is None else (PUT_TTL, key, value, ttl_ms(ttl)))

    def put_many(self, pairs: Iterable[Pair] | Mapping[bytes, bytes]) -> None:
        """`put` for each pair."""
        for key, value in pairs.items() if isinstance(pairs, Mapping) else pairs:
            self.put(key, value)

    def delete(self, key: bytes) -> None:
        """Delete the item."""
        key = check_key(key)
        self._buffer((PUT, key, None))

    def call(self, function: Callable[[Item, *Ts], Any], key: bytes, *args: *Ts) -> None:
        """Run a function when the transaction commits. If it raises, nothing is applied."""
        self._buffer(self._catalog.make_call((function, key, *args)))

    def _buffer(self, call: Call, position: int | None = None) -> None:
        self._use((call[1],), _size(call))
        self._writes.add(call, self._writes.reserve(1) if position is None else position)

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
            self._writes.check_size()
        except TransactionTooLarge as error:
            self._too_large = error
            raise

    async def _run(self, calls: Sequence[Call]) -> list[Any]:
        """Run read-only calls on the stored items, and record the reads."""
        keys = [*dict.fromkeys(call[1] for call in calls)]
        self._use(keys)
        return await self._execute(keys, calls)

    async def _preview(self, _preview: Preview, /) -> Sequence[Any] | None:
        """Return the fields of `Previewed`, and record the reads. None while a host cannot commit effects."""
        return None

    def _commits_effects(self) -> bool:
        return False

    def _get_now(self, _calls: Sequence[Call], /) -> list[Any] | None:
        """`_execute`, or None if that has to wait."""
        return None

    @abstractmethod
    def _check_current(self, what: str) -> None:
        """Raises: UpgradeInProgress."""

    @abstractmethod
    async def _execute(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        """Run calls on the stored items, and record the reads of their `keys`."""

    @abstractmethod
    async def _page(self, start: bytes, end: bytes | None, limit: int, reverse: bool = False) -> Page:
        """Read and record one page of stored items."""


def _size(call: Call) -> int:
    if call[0] == EFFECT:
        effect = unpack([call[1], *call[3:]])
        return max(field_bytes(effect)[0] + len(effect.value or b""), OVERHEAD_BYTES)
    return max(len(dumps(call)) - OVERHEAD_BYTES, OVERHEAD_BYTES)


class Copy:
    """A whole item on the coordinating host, so that previews on it need no read."""

    def __init__(self, tx: Transaction, item: Item) -> None:
        self._tx, self._key, self._layer = tx, item.key, Layer(item._effect(item.key))

    def value_bytes(self) -> int:
        return len(self._layer.last.value or b"")

    def preview(self, function: AnyFunction, now_ms: int, *args: Any) -> Any:
        tx, key, item = self._tx, self._key, self._layer.cover(Item(self._key, now_ms))
        expires_ms, result = item.expires_ms, function(item, *map(unshared, args))
        if function.read_only:
            return result
        if item._writes and (
            item.value is None or (item.expires_ms != expires_ms and expires_at_once(function, item))
        ):
            item.delete()
        effect, position = item._effect(key) if item._writes else None, tx._writes.reserve(1)
        if effect is not None:
            self._layer.add(effect)
        if tx._commits_effects() and not tx._writes.before(key, position)[1]:
            tx._fold(key, position, effect, [(function.name, key)], None)
            tx._use((key,), OVERHEAD_BYTES)
            tx._metered([])
        else:
            tx.call(function, key, *args)
        return result


class HostTransaction(Transaction):
    """An attempt on the coordinating host."""

    def __init__(self, sender: Sender, holder: Holder, locking: Attempt | None) -> None:
        super().__init__(sender.peers)
        self._sender, self._holder, self._age, self._locking = sender, holder, holder.age, locking
        self._versions: dict[Seen, None] = {}
        self._spans: list[SeenSpan] = []
        self._window = Window(sender.host.now_ms) if locking is None else locking.window
        self._scanned: list[Span] = []
        """What its scans lock, or would."""
        self._read_requests = 0
        self._may_lag = False
        """Gets may skip the barrier. Their validation then finds out whether the local replica was behind."""
        self._is_batch = False
        """No body sees its reads before they are validated, so `_may_lag` holds for all of them."""

    def _check_current(self, what: str) -> None:
        self._sender.peers.check_current(what)

    async def _page(self, start: bytes, end: bytes | None, limit: int, reverse: bool = False) -> Page:
        await self._sender.peers.require_upgrade("a scan in a transaction")
        router = self._sender.router
        if reverse:
            await router.locate(last := key_before(end))
            self._scanned.append((max(start, router.ranges.find(last).start), end))
        else:
            self._scanned.append(next(router.ranges.cut(start, end))[1:])
        if self._locking is not None:
            start, end = self._scanned[-1]
            await self._locking.lock([(start, end)])
        page = await read_page(self._sender, start, end, limit, age=self._age, reverse=reverse)
        read = (page.end or start, end) if reverse else (start, page.end)
        self._spans.append(SeenSpan(*read, page.mark, sorted(key for key, _ in page.items)))
        self._read_requests += 1
        await self._check_time(self._spans[-1])
        return page

    async def _check_time(self, span: SeenSpan) -> None:
        """Note if a scan has missed items that had not expired at the time that a function has used."""
        window = self._window
        if window.time and not (window.time >= window.start and window.holds((span.key, span.end))):
            try:
                await read_ranges(self._sender, Work(reads=[span]), self._age, window)
            except WatchConflict:
                window.note(window.time, True, True)

    async def _lock(self, keys: Sequence[bytes]) -> None:
        if self._locking is not None:
            await self._locking.lock(keys)

    def _commits_effects(self) -> bool:
        return self._sender.peers.current

    async def _preview(self, preview: Preview, /) -> Previewed | None:
        self._sender.tasks.check_open()
        if not await self._sender.peers.is_upgraded() or not self._commits_effects():
            return None
        await self._lock(preview.keys())
        previewed, versions, reads = await preview_ranges(
            self._sender.proposer, preview, self._age, self._window, reply_bytes_max=self._reply_bytes_max
        )
        self._read_requests += reads
        self._versions |= {Seen(*each): None for each in versions.items()}
        return previewed

    async def _execute(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        if (found := self._get_now(calls)) is not None:
            await trio.lowlevel.checkpoint()
            return found
        await self._lock(keys)
        try:
            return await self._read(keys, calls)
        except (Abort, FunctionFailed, TransactionTooLarge) as error:
            # A failure also tells the body something about the keys, but comes without their versions, and
            # from any of the ranges. A preview has the versions, and the first failure. But it takes no turns
            # with other large reads, so it is left out if no other failure is possible.
            is_certain = kind_of(error) is Kind.RESULT_TOO_LARGE and not self._may_abort(calls)
            previewed = None if is_certain else await self._preview(Preview(calls, (), b""))
            if previewed is not None and previewed.failure is not None:
                raise error_of(*previewed.failure) from None
            # Otherwise read the versions, and fail again between that read and its validation.
            await self._read(keys, ())
            self._read_requests += 1
            return await self._read(keys, calls)

    def _may_abort(self, calls: Sequence[Call]) -> bool:
        """Gets cannot, and the store's functions return their errors."""
        functions = self._sender.peers.functions
        return any(name not in (GET, VERSION) and not functions[name].takes_turns for name, *_ in calls)

    def _get_now(self, calls: Sequence[Call]) -> list[Any] | None:
        """A single get of an item that does not expire and is not locked, from the local replica."""
        if not self._may_lag or len(calls) != 1 or calls[0][0] != GET:
            return None
        machine = self._sender.proposer.local_machine(key := calls[0][1])
        if (
            machine is None
            or (head := machine.keys.head(key)) is None
            or head.expires
            or machine.keys.is_locked(key)
        ):
            return None
        machine.read.append(key)
        self._sender.reads.note((key,))
        self._versions[Seen(key, head.version)] = None
        self._read_requests += 2  # so that it is validated even as the only read
        return [head.value]

    async def _read(self, keys: Sequence[bytes], calls: Sequence[Call]) -> list[Any]:
        work = Work(dict(enumerate([*((VERSION, key) for key in keys), *calls])))
        lags = self._may_lag and self._is_batch
        results, requests = await read_ranges(
            self._sender, work, self._age, self._window, may_lag=lags, reply_bytes_max=self._reply_bytes_max
        )
        self._read_requests += requests + lags  # so that a lagging read is validated even as the only one
        self._versions |= {Seen(key, results[at]): None for at, key in enumerate(keys)}
        for at, call in enumerate(calls, len(keys)):
            if call[0] == VERSION and len(call) > 2 and results[at] < 0:  # the watch lasts until the commit
                self._versions[Seen.of(call[1], results[at])] = None
        return [results[at] for at in range(len(keys), len(results))]

    def _rewritten(self) -> list[bytes]:
        return [*islice((each.key for each in self._versions if each.key in self._written), KEYS_NOTED)]

    def _outdated(self) -> bytes | None:
        """A key that a local replica knows to have changed since it was read."""
        for each in islice(self._versions, KEYS_NOTED):
            machine = self._sender.proposer.local_machine(each.key)
            head = None if machine is None else machine.keys.head(each.key)
            if head is not None and head.version > each.version and (each.version or not head.expires):
                return each.key
        return None

    def _used(self) -> list[bytes | Span]:
        return Work(dict(enumerate(self._calls)), [*self._versions], [*self._scanned]).used()

    def _reads(self) -> list[Read]:
        return [*self._versions, *self._spans]
