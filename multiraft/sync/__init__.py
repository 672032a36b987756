"""multiraft for blocking code. The calls are those of the trio API, without `async` and `await`.

    with multiraft.sync.connect(["10.0.0.1:8001", "10.0.0.2:8001"]) as db:
        db.put(b"greeting", b"hello")

Any number of threads can share a database, host or cluster.
"""

from __future__ import annotations

import inspect
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    closing,
    contextmanager,
    suppress,
)
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, TypeVarTuple, cast

from multiraft import cluster, ranges
from multiraft.bridge import drivers, members
from multiraft.bridge.direct import BlockingDirect
from multiraft.bridge.portal import Portal
from multiraft.bridge.proxy import Attribute, Buffer, Proxy
from multiraft.cluster.client import cluster_hosts, connected_cluster, for_cluster
from multiraft.errors import HostClosed
from multiraft.lazy import lazy_names
from multiraft.ranges import Item
from multiraft.ranges.everyday.bulk import Bulk, windows
from multiraft.ranges.everyday.lease import CLEANUP_S
from multiraft.ranges.model.tokens import IdempotencyKey
from multiraft.ranges.remote.client.client import RemoteBackend, connected
from multiraft.ranges.remote.client.hosts import DatabaseHosts
from multiraft.remote.messages import Ping
from multiraft.remote.settings import Remote, configure

if TYPE_CHECKING:
    from multiraft.sync.embedded import Cluster, Group, Host, open_cluster, open_database, open_host
else:
    __getattr__, __dir__, _ = lazy_names(
        __name__, {".embedded": "Cluster Group Host open_cluster open_database open_host"}
    )

__all__ = [
    "Cluster",
    "ClusterClient",
    "Database",
    "Group",
    "Host",
    "Lock",
    "Snapshot",
    "Stream",
    "Transaction",
    "connect",
    "connect_cluster",
    "open_cluster",
    "open_database",
    "open_host",
    "timeout",
]

P = ParamSpec("P")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")
Opened = TypeVar("Opened", bound=Proxy)


@contextmanager
def timeout(seconds: float) -> Iterator[None]:
    """Cancel calls of this module in the block after `seconds` in total. They raise `TimeoutError`."""
    if math.isnan(seconds):
        raise ValueError("a timeout must be a number of seconds, not NaN")
    deadline = time.monotonic() + min(seconds, threading.TIMEOUT_MAX / 2)
    token = drivers.deadline.set(min(deadline, drivers.deadline.get()))
    try:
        yield
    finally:
        drivers.deadline.reset(token)


class BlockingProxy(Proxy):
    """The base of this module's classes."""

    _blocks = True
    """For `multiraft.sqlite.Tenant`."""

    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        left_s = drivers.time_left_s()
        return self._portal.block(
            self._portal.start(function, *args, **options), -1 if left_s == math.inf else left_s
        )

    def run_in_trio(self, function: Callable[[Any], Awaitable[R]]) -> R:
        """Run a trio function in the host's thread. Its argument is the trio object behind this proxy."""
        return cast("R", self._call(function, self._target))


class Stream(BlockingProxy, Generic[R]):
    """An iterator over a scan, a change feed or events. An interrupted wait loses no item."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        while not self._target.items:
            if self._target.has_ended:
                raise StopIteration
            self._call(self._target.fill)
        return cast("R", self._target.items.popleft())

    def close(self) -> None:
        with suppress(HostClosed):
            self._call(self._target.aclose)


class Transaction(BlockingProxy, members.TransactionMembers):
    """A `multiraft.ranges.Transaction`."""

    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        self._reads += 1
        result = super()._call(function, *args, **options)
        self._reads -= 1  # not in `finally`: an interrupted read may still be running
        return result

    def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Return the result of a read-only function."""
        return cast("R", self._call(self._target.query, function, key, *args))

    def preview(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Like `call`, but also return the result that the call will have."""
        return cast("R", self._call(self._target.preview, function, key, *args))


class _Block(BlockingProxy):
    def __enter__(self) -> Self:
        self._target._check_unused()
        try:
            self._call(self._target.__aenter__)
        except BaseException:  # after a timeout or a signal, it may have been entered all the same
            self._portal.soon(self._target._abandon)
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._portal.soon(self._target._abandon)  # an interrupted call may never start
        token = drivers.deadline.set(max(drivers.deadline.get(), time.monotonic() + 2 * CLEANUP_S))
        try:
            self._call(self._target.__aexit__, kind, error, traceback)
        finally:
            drivers.deadline.reset(token)


class Lock(_Block, members.LockMembers):
    """A `multiraft.ranges.Lock`."""


class Snapshot(_Block, members.SnapshotMembers):
    """A `multiraft.ranges.Snapshot`."""

    def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Return the result of a read-only function."""
        return cast("R", self._call(self._target.query, function, key, *args))


class Database(BlockingProxy, members.DatabaseMembers):
    """A `multiraft.ranges.Database`, embedded or connected."""

    cluster = Attribute["Cluster"](constant=True)

    def put_many(self, pairs: Iterable[tuple[bytes, bytes]] | Mapping[bytes, bytes]) -> None:
        """`put` any number of keys and values, in constant memory. It is not atomic."""
        bulk = Bulk(self._target._backend)
        for window in windows(pairs):
            self._call(bulk.write, window)

    def lock(self, key: bytes, *, ttl: float = 10) -> Lock:
        """Return a context manager that waits for a lock, and renews it until the block ends."""
        return cast("Lock", self._export(self._target.lock(key, ttl=ttl)))

    def snapshot(self, start: bytes = b"", end: bytes | None = None, pause_s: float = 2) -> Snapshot:
        """Return a context manager for reading `start <= key < end` as of one moment."""
        return cast("Snapshot", self._export(self._target.snapshot(start, end, pause_s)))

    def call(
        self,
        function: Callable[[Item, *Ts], R],
        key: bytes,
        *args: *Ts,
        idempotency_key: IdempotencyKey | None = None,
    ) -> R:
        """Run a function on an item and return its result."""
        result: R = self._call_function((function, key, *args), idempotency_key)
        return result

    def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts, stale: bool = False) -> R:
        """`call` for a read-only function, which can also be `stale` like `get`."""
        return cast("R", self._call(ranges.Database.query, self._target, function, key, *args, stale=stale))

    def transact(
        self, body: Callable[[Transaction, *Ts], R], *args: *Ts, idempotency_key: IdempotencyKey | None = None
    ) -> R:
        """Run `body(tx, *args)` as a transaction, in the calling thread, and again after a conflict."""
        with self._steps(body, args, idempotency_key) as steps:
            tx = self._call(steps.attempt)
            while tx is not None:
                try:
                    result, error = body(Transaction(self._portal, tx), *args), None
                except Exception as raised:
                    result, error = None, raised
                _check_plain(body, result)
                tx = self._call(steps.report, result, error)
        return cast("R", steps.result)


BlockingProxy._classes = {Buffer: Stream, ranges.Lock: Lock, ranges.Snapshot: Snapshot}


def _check_plain(body: object, result: object) -> None:
    if inspect.iscoroutine(result) or (inspect.isgenerator(result) and inspect.isgeneratorfunction(body)):
        result.close()
        raise TypeError("with multiraft.sync, a transaction's body must not be async or yield")


class _Connected(BlockingProxy):
    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        return self._portal.run(function, *args, **options)


class _ConnectedStream(_Connected, Stream[Any]):
    def close(self) -> None:
        if self._portal.driver.is_reentered():  # a signal handler ends the feed that its thread waits for
            with suppress(StopIteration):
                self._target.aclose().send(None)
        else:
            super().close()


class _ConnectedLock(_Connected, Lock):
    pass


class _ConnectedSnapshot(_Connected, Snapshot):
    pass


class _ConnectedTransaction(Transaction, _Connected):
    pass


class _ConnectedDatabase(_Connected, Database):
    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        if not self._portal.driver.is_reentered():
            return self._portal.run(function, *args, **options)
        # A signal handler cannot use the connections of the call that it has interrupted.
        with _connected(self._portal.remote) as db:
            return db._call(function, db._target, *args[1:], **options)

    def put_many(self, pairs: Iterable[tuple[bytes, bytes]] | Mapping[bytes, bytes]) -> None:
        if not self._portal.driver.is_reentered():
            return super().put_many(pairs)
        with _connected(self._portal.remote) as db:
            return db.put_many(pairs)

    def transact(
        self,
        body: Callable[[Transaction, *Ts], Any],
        *args: *Ts,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Any:
        @wraps(body, (), ())  # an idempotency key is bound to the caller's body
        async def run(tx: ranges.Transaction, *args: Any) -> Any:
            result = self._portal.driver.outside(
                partial(body, _ConnectedTransaction(self._portal, tx), *args)
            )
            _check_plain(body, result)
            return result

        if not self._portal.driver.is_reentered():
            return self._portal.run(self._target.transact, run, *args, idempotency_key=idempotency_key)
        with _connected(self._portal.remote) as db:
            return db.transact(body, *args, idempotency_key=idempotency_key)

    def run_in_trio(self, function: Callable[[Any], Awaitable[R]]) -> R:
        self._portal.check_open()
        with _bridged(connected, Database)(self._portal.remote) as db:
            return db.run_in_trio(function)


class ClusterClient(_Connected, members.ClusterClientMembers):
    """A `multiraft.cluster.ClusterClient`."""

    def run_in_trio(self, function: Callable[[Any], Awaitable[R]]) -> R:
        self._portal.check_open()
        with _bridged(connected_cluster, BlockingProxy)(self._portal.remote) as client:
            return client.run_in_trio(function)


_Connected._classes = {
    Buffer: _ConnectedStream,
    ranges.Lock: _ConnectedLock,
    ranges.Snapshot: _ConnectedSnapshot,
}


@contextmanager
def _connected(remote: Remote) -> Iterator[Database]:
    with closing(BlockingDirect(remote, DatabaseHosts)) as direct:
        direct.run(direct.hosts().repeat, Ping())
        yield _ConnectedDatabase(direct, ranges.Database(RemoteBackend(direct.remote, direct.hosts)))


def _direct(settings: Callable[P, Remote]) -> Callable[P, AbstractContextManager[Database]]:
    @contextmanager
    @wraps(ranges.connect, assigned=("__name__", "__qualname__", "__doc__"))
    def connect(*args: P.args, **options: P.kwargs) -> Iterator[Database]:
        with _connected(settings(*args, **options)) as db:
            yield db

    return connect


def _direct_cluster(settings: Callable[P, Remote]) -> Callable[P, AbstractContextManager[ClusterClient]]:
    @contextmanager
    @wraps(cluster.connect_cluster, assigned=("__name__", "__qualname__", "__doc__"))
    def connect(*args: P.args, **options: P.kwargs) -> Iterator[ClusterClient]:
        with closing(BlockingDirect(for_cluster(settings(*args, **options)), cluster_hosts)) as direct:
            direct.run(direct.hosts().repeat, Ping())
            yield ClusterClient(direct, cluster.ClusterClient(direct.hosts))

    return connect


def _bridged(
    opener: Callable[P, AbstractAsyncContextManager[Any]], kind: type[Opened]
) -> Callable[P, AbstractContextManager[Opened]]:
    @contextmanager
    @wraps(opener, assigned=("__name__", "__qualname__", "__doc__"))
    def bridged(*args: P.args, **options: P.kwargs) -> Iterator[Opened]:
        portal = Portal(opener(*args, **options))
        try:
            yield kind(portal, BlockingProxy(portal, None)._call(portal.target))
        finally:
            portal.close()

    return bridged


connect = _direct(configure)
connect_cluster = _direct_cluster(configure)
