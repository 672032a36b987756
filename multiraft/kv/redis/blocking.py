"""Blocking pops. One task watches each key that clients wait for, and serves them in order of arrival.

Waiting writes nothing to the log. A pop is never cancelled, because its element would be lost. It watches the
keys that its command names earlier, so that it takes from the first key that has elements.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice, takewhile
from typing import Any, Final

import attrs
import trio

from multiraft.engine.host.unexpected import failure
from multiraft.errors import fresh
from multiraft.kv.redis.commands.plan import Blocking, Plan
from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.types import keys, lists, sorted_sets
from multiraft.kv.types.tags import WRONG_TYPE
from multiraft.ranges import Database, Pipeline, Refused, Seen, WatchConflict

_LENGTH: Final = {"list": lists.length, "zset": sorted_sets.length}
POPS_AT_ONCE: Final = 64


@attrs.define(eq=False)
class Blocked:
    """One client's command."""

    plan: Blocking
    is_gone: Callable[[], bool]
    outcome: Reply = None
    """The reply or an exception, once the wait is over."""
    over: trio.Event = attrs.Factory(trio.Event)
    pop: _Pop | None = None
    """The pop in flight."""

    def keys_before(self, key: bytes) -> Sequence[bytes]:
        return self.plan.keys[: self.plan.keys.index(key)]

    def unblock(self, outcome: Reply = NULL_ARRAY) -> None:
        """End the wait. A pop in flight can still replace the outcome."""
        if not self.over.is_set():
            self.outcome = outcome
            self.over.set()


class _Pop:
    def __init__(self, client: Blocked, key: bytes) -> None:
        self._client, self._plan = client, client.plan.take(key)
        self.done = trio.Event()
        client.pop = self

    async def start(self, db: Database, pipeline: Pipeline, earlier: Sequence[Seen]) -> None:
        try:
            if isinstance(self._plan, Plan):
                pipeline.batch(self._plan.calls, self, watch=earlier)
            else:
                self._end(await db.transact(self._plan.run))
        except Exception as error:
            self._end(failure(error, may_be_applied=True))

    def resolve(self, results: Any) -> None:
        assert isinstance(self._plan, Plan)
        # The key has changed its type since it was read. The next read decides whether that is an error.
        self._end(None if results[0] == WRONG_TYPE else self._plan.reply(results))

    def fail(self, error: Exception) -> None:
        self._end(None if isinstance(error, WatchConflict) else error)

    def _end(self, outcome: Reply) -> None:
        if outcome is not None:
            self._client.outcome = outcome
            self._client.over.set()
        self._client.pop = None
        self.done.set()


@attrs.define
class _Queue:
    clients: dict[Blocked, None] = attrs.Factory(dict)
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)


class BlockedClients:
    """The blocked clients of one host. `count` is how many of them have found their keys empty."""

    def __init__(self, db: Database, nursery: trio.Nursery) -> None:
        self._db, self._nursery = db, nursery
        self._queues: dict[tuple[bytes, str], _Queue] = {}
        self.count = 0

    async def run(self, client: Blocked, check_may_wait: Callable[[], None] = lambda: None) -> Reply:
        deadline = trio.current_time() + client.plan.timeout_s
        names = [(key, client.plan.kind) for key in dict.fromkeys(client.plan.keys)]
        while not client.over.is_set():
            lengths = await self._db.batch([(_LENGTH[kind], key) for key, kind in names])
            found = [(name, length) for name, length in zip(names, lengths, strict=True) if length != 0]
            if all(self._is_reserved(*each) for each in found):
                check_may_wait()
                await self._wait(client, names, deadline)
                break
            name, length = found[0]
            if isinstance(length, Refused):
                return length
            if self._is_reserved(name, length):  # a later key has something for this client
                await self._serve_queue(name[0], self._queues[name], length)
            else:
                await self._serve(name[0], [client], {})
        if isinstance(client.outcome, Exception):
            raise client.outcome
        return client.outcome

    def _is_reserved(self, name: tuple[bytes, str], length: int | Refused) -> bool:
        """Whether the clients that already wait will take all of a key's elements."""
        return isinstance(length, int) and name in self._queues and length <= len(self._queues[name].clients)

    async def _wait(self, client: Blocked, names: list[tuple[bytes, str]], deadline: float) -> None:
        for name in names:
            if name not in self._queues:
                self._queues[name] = _Queue()
                self._nursery.start_soon(self._watch, *name, self._queues[name])
            self._queues[name].clients[client] = None
        self.count += 1
        with trio.move_on_at(deadline):
            await client.over.wait()
        client.unblock()
        if client.pop is not None:  # before leaving the queues, which may cancel the task that runs it
            await client.pop.done.wait()
        self.count -= 1
        for name in names:
            del self._queues[name].clients[client]
            if not self._queues[name].clients:
                self._queues.pop(name).scope.cancel()

    async def _watch(self, key: bytes, kind: str, queue: _Queue) -> None:
        with queue.scope:
            while True:
                try:
                    version, length = await self._db.batch([(keys.version, key), (_LENGTH[kind], key)])
                    if isinstance(length, int) and length:
                        await self._serve_queue(key, queue, length)
                    else:
                        await self._db.wait([Seen(key, version)])
                except Exception as raised:
                    error = failure(raised, may_be_applied=False)
                    for client in queue.clients:
                        client.unblock(fresh(error))
                    await trio.lowlevel.checkpoint()

    async def _serve_queue(self, key: bytes, queue: _Queue, length: int) -> None:
        """Serve the first clients of a key, unless a key that they prefer has elements too."""
        if not (clients := [*islice(queue.clients, min(length, POPS_AT_ONCE))]):
            return
        earlier = dict.fromkeys(clients[0].keys_before(key))
        clients = [*takewhile(lambda each: earlier.keys() >= {*each.keys_before(key)}, clients)]
        found = await self._db.batch([(read, each) for each in earlier for read in (keys.kind, keys.version)])
        if clients[0].plan.kind not in found[::2]:
            await self._serve(key, clients, dict(zip(earlier, found[1::2], strict=True)))

    async def _serve(self, key: bytes, clients: list[Blocked], versions: dict[bytes, int]) -> None:
        """Pop for each client if its earlier keys have these `versions`, or else are missing."""
        pipeline = self._db.pipeline()
        for client in clients:
            if client.is_gone():
                client.unblock()
            if client.pop is None and not client.over.is_set():
                earlier = [Seen(each, versions.get(each, 0)) for each in client.keys_before(key)]
                await _Pop(client, key).start(self._db, pipeline, earlier)
        for client in clients:
            if client.pop is not None:
                await client.pop.done.wait()
