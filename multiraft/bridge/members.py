"""The members that the asyncio and blocking proxies have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TypeVarTuple

from multiraft.bridge.proxy import Attribute, Awaited, Iterated, Plain, Proxy
from multiraft.cluster.client import ClusterClient
from multiraft.ranges import Database, Item, Seen, Snapshot, Transaction
from multiraft.ranges.model.tokens import IdempotencyKey

if TYPE_CHECKING:
    from multiraft.ranges.transactions.steps import Steps

Ts = TypeVarTuple("Ts")


class ClusterClientMembers(Proxy):
    propose = Awaited(ClusterClient.propose)
    propose_many = Awaited(ClusterClient.propose_many)
    query = Awaited(ClusterClient.query)
    create_range = Awaited(ClusterClient.create_range)
    drop_range = Awaited(ClusterClient.drop_range)
    entries = Iterated(ClusterClient.entries)
    scan = Iterated(ClusterClient.scan)
    leader_of = Plain(ClusterClient.leader_of)
    _open_export = Awaited(ClusterClient._open_export)
    _read_export = Awaited(ClusterClient._read_export)
    _tenant_names = Awaited(ClusterClient._tenant_names)


class DatabaseMembers(Proxy):
    upgraded = Attribute[bool]()
    get = Awaited(Database.get)
    put = Awaited(Database.put)
    delete = Awaited(Database.delete)
    insert = Awaited(Database.insert)
    add = Awaited(Database.add)
    get_many = Awaited(Database.get_many)
    delete_range = Awaited(Database.delete_range)
    batch = Awaited(Database.batch)
    watch = Awaited(Database.watch)
    wait = Awaited(Database.wait)
    scan_page = Awaited(Database.scan_page)
    list_keys = Awaited(Database.list_keys)
    count = Awaited(Database.count)
    clear = Awaited(Database.clear)
    retain_changes = Awaited(Database.retain_changes)
    backup = Awaited(Database.backup)
    now_ms = Plain(Database.now_ms)
    statistics = Plain(Database.statistics)
    scan = Iterated(Database.scan)
    changes = Iterated(Database.changes, lazy=False)

    def _call_function(self, invocation: Sequence[Any], key: IdempotencyKey | None) -> Any:
        if key is None:  # only calls without options take the shortcut
            return self._call(Database.call, self._target, *invocation)
        return self._call(Database.call, self._target, *invocation, idempotency_key=key)

    @contextmanager
    def _steps(
        self, body: Callable[..., Any], args: Sequence[Any], key: IdempotencyKey | None
    ) -> Iterator[Steps]:
        steps: Steps = self._target._local.steps()
        named = wraps(body, (), ())  # an idempotency key is bound to the caller's body
        job = self._portal.start(
            steps.run, lambda step: self._target.transact(named(partial(step)), *args, idempotency_key=key)
        )
        try:
            yield steps
        except BaseException:
            job.cancel()
            raise


class LockMembers(Proxy):
    seen = Attribute[Seen](constant=True)
    token = Attribute[int](constant=True)


class SnapshotMembers(Proxy):
    get = Awaited(Snapshot.get)
    get_many = Awaited(Snapshot.get_many)
    scan = Iterated(Snapshot.scan)


class TransactionMembers(Proxy):
    get_many = Awaited(Transaction.get_many)
    insert = Awaited(Transaction.insert)
    add = Awaited(Transaction.add)
    delete_range = Awaited(Transaction.delete_range)
    get = Awaited(Transaction.get)
    scan = Awaited(Transaction.scan)
    preview_many = Awaited(Transaction.preview_many)
    check = Awaited(Transaction.check)
    _reads = 0
    """Reads that may be running in the trio thread."""

    def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> None:
        """Replace the whole item by a value, which expires after `ttl` seconds."""
        self._buffer(partial(self._target.put, key, value, ttl=ttl))

    def put_many(self, pairs: Iterable[tuple[bytes, bytes]] | Mapping[bytes, bytes]) -> None:
        """`put` for each pair."""
        for key, value in pairs.items() if isinstance(pairs, Mapping) else pairs:
            self.put(key, value)

    def delete(self, key: bytes) -> None:
        """Delete the item."""
        self._buffer(partial(self._target.delete, key))

    def call(self, function: Callable[[Item, *Ts], Any], key: bytes, *args: *Ts) -> None:
        """Run a function when the transaction commits. If it raises, nothing is applied."""
        self._buffer(partial(self._target.call, function, key, *args))

    def _buffer(self, write: Callable[[], None]) -> None:
        # While the body runs, the trio thread uses the buffer only for the body's reads.
        if self._reads:
            self._portal.evaluate(write)
        else:
            write()
