"""multiraft for asyncio. The calls are those of the trio API. An embedded host runs in a thread of its own.

async with multiraft.aio.connect(["10.0.0.1:8001", "10.0.0.2:8001"]) as db:
    await db.put(b"greeting", b"hello")
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    closing,
    suppress,
)
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, TypeVarTuple, cast

import anyio

from multiraft import cluster, ranges
from multiraft.bridge import members
from multiraft.bridge.direct import AsyncioDirect
from multiraft.bridge.portal import Job, Portal
from multiraft.bridge.proxy import Attribute, Buffer, Proxy
from multiraft.cluster.client import cluster_hosts, connected_cluster, for_cluster
from multiraft.errors import HostClosed
from multiraft.lazy import lazy_names
from multiraft.ranges import Item
from multiraft.ranges.everyday.bulk import Bulk, Pairs, write_windows
from multiraft.ranges.model.tokens import IdempotencyKey
from multiraft.ranges.remote.client.client import RemoteBackend, connected
from multiraft.ranges.remote.client.hosts import DatabaseHosts
from multiraft.ranges.transactions.transaction import must_be_awaited
from multiraft.remote.messages import Ping
from multiraft.remote.settings import Remote, configure

if TYPE_CHECKING:
    from multiraft.aio.embedded import Cluster, Group, Host, open_cluster, open_database, open_host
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
]

P = ParamSpec("P")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")
Opened = TypeVar("Opened", bound=Proxy)


class _Batches:
    """Wakes each portal once per iteration of an event loop, and the loop once per batch of results."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.portals: set[Portal] = set()

    def flush(self) -> None:
        while self.portals:
            self.portals.pop().wake()

    def __call__(self, jobs: list[Job]) -> None:
        self.soon(partial(_resume, jobs))

    def soon(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(function)


def _resume(jobs: list[Job]) -> None:
    for job in jobs:
        if not job.waker.done():
            job.waker.set_result(None)


class _Current(threading.local):
    batches: _Batches | None = None


_current = _Current()


class AsyncProxy(Proxy):
    """The base of this module's classes."""

    async def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        loop, batches, portal = asyncio.get_running_loop(), _current.batches, self._portal
        if batches is None or batches.loop is not loop:
            batches = _current.batches = _Batches(loop)
        job = Job(portal, batches, loop.create_future(), function, args, options)
        portal.queue(job)
        if not batches.portals:
            loop.call_soon(batches.flush)
        batches.portals.add(portal)
        try:
            await job.waker
        except BaseException:
            job.cancel()
            raise
        if job.error is not None:
            raise job.error
        return job.value

    async def run_in_trio(self, function: Callable[[Any], Awaitable[R]]) -> R:
        """Run a trio function in the host's thread. Its argument is the trio object behind this proxy."""
        return cast("R", await self._call(function, self._target))


class Stream(AsyncProxy, Generic[R]):
    """An iterator over a scan, a change feed or events. An interrupted wait loses no item."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        while not self._target.items:
            if self._target.has_ended:
                raise StopAsyncIteration
            await self._call(self._target.fill)
        return cast("R", self._target.items.popleft())

    async def aclose(self) -> None:
        with suppress(HostClosed):
            await self._call(self._target.aclose)


class Transaction(AsyncProxy, members.TransactionMembers):
    """A `multiraft.ranges.Transaction`."""

    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        call = self._run(function, *args, **options)
        if hasattr(function, "must_be_awaited"):
            self._to_await.append(call)
        return call

    async def _run(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        self._reads += 1
        result = await super()._call(function, *args, **options)
        self._reads -= 1  # not in `finally`: an interrupted read may still be running
        return result

    async def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Return the result of a read-only function."""
        return cast("R", await self._call(self._target.query, function, key, *args))

    @property
    def _to_await(self) -> list[Any]:
        return cast("list[Any]", self._target._to_await)

    @must_be_awaited
    async def preview(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Like `call`, but also return the result that the call will have."""
        return cast("R", await self._call(self._target.preview, function, key, *args))


class _Block(AsyncProxy):
    async def __aenter__(self) -> Self:
        try:
            await self._call(self._target.__aenter__)
        except asyncio.CancelledError:  # it may have been entered all the same
            self._portal.soon(self._target._abandon)
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._portal.soon(self._target._abandon)  # a cancelled call may never start
        with anyio.CancelScope(shield=error is not None):
            await self._call(self._target.__aexit__, kind, error, traceback)


class Lock(_Block, members.LockMembers):
    """A `multiraft.ranges.Lock`."""


class Snapshot(_Block, members.SnapshotMembers):
    """A `multiraft.ranges.Snapshot`."""

    async def query(self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts) -> R:
        """Return the result of a read-only function."""
        return cast("R", await self._call(self._target.query, function, key, *args))


class Database(AsyncProxy, members.DatabaseMembers):
    """A `multiraft.ranges.Database`, embedded or connected."""

    cluster = Attribute["Cluster"](constant=True)

    async def put_many(self, pairs: Pairs) -> None:
        """`put` any number of keys and values, in constant memory. It is not atomic."""
        await write_windows(pairs, partial(self._call, Bulk(self._target._backend).write))

    def lock(self, key: bytes, *, ttl: float = 10) -> Lock:
        """Return a context manager that waits for a lock, and renews it until the block ends."""
        return cast("Lock", self._export(self._target.lock(key, ttl=ttl)))

    def snapshot(self, start: bytes = b"", end: bytes | None = None, pause_s: float = 2) -> Snapshot:
        """Return a context manager for reading `start <= key < end` as of one moment."""
        return cast("Snapshot", self._export(self._target.snapshot(start, end, pause_s)))

    async def call(
        self,
        function: Callable[[Item, *Ts], R],
        key: bytes,
        *args: *Ts,
        idempotency_key: IdempotencyKey | None = None,
    ) -> R:
        """Run a function on an item and return its result."""
        result: R = await self._call_function((function, key, *args), idempotency_key)
        return result

    async def query(
        self, function: Callable[[Item, *Ts], R], key: bytes, *args: *Ts, stale: bool = False
    ) -> R:
        """`call` for a read-only function, which can also be `stale` like `get`."""
        return cast("R", await self._call(self._target.query, function, key, *args, stale=stale))

    async def transact(
        self,
        body: Callable[[Transaction, *Ts], Awaitable[R]],
        *args: *Ts,
        idempotency_key: IdempotencyKey | None = None,
    ) -> R:
        """Run `await body(tx, *args)` as a transaction, in the calling task, and again after a conflict."""
        with self._steps(body, args, idempotency_key) as steps:
            tx = await self._call(steps.attempt)
            while tx is not None:
                try:
                    result, error = await body(Transaction(self._portal, tx), *args), None
                    tx._check_awaited()  # here too, before a task that it has left can start
                except Exception as raised:
                    result, error = None, raised
                tx = await self._call(steps.report, result, error)
        return cast("R", steps.result)


AsyncProxy._classes = {Buffer: Stream, ranges.Lock: Lock, ranges.Snapshot: Snapshot}


class _Connected(AsyncProxy):
    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        return function(*args, **options)


class _ConnectedStream(_Connected, Stream[Any]):
    pass


class _ConnectedLock(_Connected, Lock):
    pass


class _ConnectedSnapshot(_Connected, Snapshot):
    pass


class _ConnectedTransaction(Transaction):
    def __init__(self, portal: AsyncioDirect[DatabaseHosts], target: ranges.Transaction) -> None:
        super().__init__(portal, target)
        self._loop = asyncio.get_running_loop()

    async def _run(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if asyncio.get_running_loop() is self._loop:
            return await function(*args, **options)
        return await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(function(*args, **options), self._loop)
        )


class _ConnectedDatabase(_Connected, Database):
    async def transact(
        self,
        body: Callable[[Transaction, *Ts], Any],
        *args: *Ts,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Any:
        @wraps(body, (), ())  # an idempotency key is bound to the caller's body
        def run(tx: ranges.Transaction, *args: Any) -> Any:
            return body(_ConnectedTransaction(self._portal, tx), *args)

        return await self._target.transact(run, *args, idempotency_key=idempotency_key)

    async def run_in_trio(self, function: Callable[[Any], Awaitable[R]]) -> R:
        self._portal.check_open()
        async with _bridged(connected, Database)(self._portal.remote) as db:
            return await db.run_in_trio(function)


class ClusterClient(_Connected, members.ClusterClientMembers):
    """A `multiraft.cluster.ClusterClient`."""

    async def run_in_trio(self, function: Callable[[Any], Awaitable[R]]) -> R:
        self._portal.check_open()
        async with _bridged(connected_cluster, AsyncProxy)(self._portal.remote) as client:
            return await client.run_in_trio(function)


_Connected._classes = {
    Buffer: _ConnectedStream,
    ranges.Lock: _ConnectedLock,
    ranges.Snapshot: _ConnectedSnapshot,
}


def _require_asyncio() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError("multiraft.aio needs asyncio; under trio, use the API without .aio") from None


def _direct(settings: Callable[P, Remote]) -> Callable[P, AbstractAsyncContextManager[Database]]:
    @asynccontextmanager
    @wraps(ranges.connect, assigned=("__name__", "__qualname__", "__doc__"))
    async def connect(*args: P.args, **options: P.kwargs) -> AsyncIterator[Database]:
        _require_asyncio()
        with closing(
            AsyncioDirect(await asyncio.to_thread(settings, *args, **options), DatabaseHosts)
        ) as direct:
            await direct.hosts().repeat(Ping())
            yield _ConnectedDatabase(direct, ranges.Database(RemoteBackend(direct.remote, direct.hosts)))

    return connect


async def _close(portal: Portal) -> None:
    """Defer cancellation until the thread has released the ports and the data directory."""
    portal.stop()
    # This need not be the loop that opened it.
    exited, batches, cancelled = asyncio.Event(), _Batches(asyncio.get_running_loop()), None
    portal.exited.add_done_callback(lambda _: batches.soon(exited.set))
    with anyio.CancelScope(shield=True):  # anyio would cancel again at every iteration
        while not exited.is_set():
            try:
                await exited.wait()
            except asyncio.CancelledError as error:
                cancelled = error
    portal.close()
    if cancelled is not None:
        raise cancelled


def _direct_cluster(settings: Callable[P, Remote]) -> Callable[P, AbstractAsyncContextManager[ClusterClient]]:
    @asynccontextmanager
    @wraps(cluster.connect_cluster, assigned=("__name__", "__qualname__", "__doc__"))
    async def connect(*args: P.args, **options: P.kwargs) -> AsyncIterator[ClusterClient]:
        _require_asyncio()
        remote = for_cluster(await asyncio.to_thread(settings, *args, **options))
        with closing(AsyncioDirect(remote, cluster_hosts)) as direct:
            await direct.hosts().repeat(Ping())
            yield ClusterClient(direct, cluster.ClusterClient(direct.hosts))

    return connect


def _bridged(
    opener: Callable[P, AbstractAsyncContextManager[Any]], kind: type[Opened]
) -> Callable[P, AbstractAsyncContextManager[Opened]]:
    @asynccontextmanager
    @wraps(opener, assigned=("__name__", "__qualname__", "__doc__"))
    async def bridged(*args: P.args, **options: P.kwargs) -> AsyncIterator[Opened]:
        _require_asyncio()
        portal = Portal(opener(*args, **options))
        try:
            yield kind(portal, await AsyncProxy(portal, None)._call(portal.target))
        finally:
            await _close(portal)

    return bridged


connect = _direct(configure)
connect_cluster = _direct_cluster(configure)
