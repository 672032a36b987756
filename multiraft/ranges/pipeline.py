"""Requests without tasks, for the connections of a server."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from multiraft.cluster.routing.batching import Order, Waiter
from multiraft.cluster.routing.range_map import Range
from multiraft.ranges.model.calls import Invocation, Seen, checked_seen, first_key
from multiraft.ranges.model.functions import PUT
from multiraft.ranges.model.limits import check_bytes, check_key
from multiraft.ranges.model.tokens import IdempotencyKey
from multiraft.ranges.requests.request import Request
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.requests.tokens import token_for


class Pipeline:
    """Requests of one client that does not wait for each result. No request needs a task.

    Requests that share a key take effect in the order of submission, and a slow range does not hold up the
    others. `waiter.resolve(results)` or `waiter.fail(error)` is called once for each request, perhaps before
    the method returns. A method that raises, for a bad argument or an unknown function, does not call it.
    If `resolve` raises, that is logged, and `fail` is called too.
    """

    __slots__ = ("_order", "_sender")

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._order = Order()

    def put(self, key: bytes, value: bytes | None, waiter: Waiter) -> None:
        """Like `Database.put`; None deletes. It is cheaper than a function call."""
        key = check_key(key)
        if type(value) is not bytes and value is not None:
            value = check_bytes(value, "a value")
        self._sender.submit(Request(((PUT, key, value),), True, waiter), self._order)

    def put_many(
        self,
        writes: Sequence[tuple[bytes, bytes | None]],
        waiter: Waiter,
        *,
        idempotency_key: IdempotencyKey | None = None,
    ) -> None:
        """`put` for one or more keys, atomically and within the limits of a batch."""
        if not writes:
            raise ValueError("put_many() needs at least one write")
        calls = [
            (PUT, check_key(key), None if value is None else check_bytes(value, "a value"))
            for key, value in writes
        ]
        sender, token = self._sender, None
        if idempotency_key is not None:
            token = token_for(sender, idempotency_key, first_key(calls), calls)
        sender.submit(Request(calls, True, waiter, (), token), self._order)

    def batch(self, calls: Iterable[Invocation], waiter: Waiter, *, watch: Sequence[Seen] = ()) -> None:
        """Like `Database.batch`, with at least one call or watched key."""
        peers = self._sender.peers
        made, seen = [*map(peers.make_call, calls)], checked_seen(watch) if watch else ()
        self._sender.submit(Request(made, peers.writes(made), waiter, seen), self._order)

    def _make_serial(self) -> None:
        """Have all requests take effect in the order of submission. Each change of range waits."""
        self._order.is_serial = True

    def _range_of(self, key: bytes) -> Range:
        return self._sender.router.ranges.find(key)

    def chain(self, key: bytes) -> bool:
        """Order the next request, for `key`, after all unfinished ones, whatever their keys.

        Returns False if that is impossible, because they are not all in the key's range.
        """
        return self._sender.batcher.chain(self._order, key)

    def pause(self) -> bool:
        """Hold back unsent chained requests until `resume`. Returns False if writes are already in flight."""
        return self._sender.batcher.pause(self._order)

    def resume(self) -> None:
        """End a `pause`, if there is one."""
        self._sender.batcher.resume(self._order)
