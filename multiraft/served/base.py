"""What a connection needs of a service, whether that serves a database or plain state machines."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from typing import Any, Final, Protocol

import trio

from multiraft.admin.memory import MemoryBudget
from multiraft.cluster import Node
from multiraft.cluster.routing.batching import Waiter
from multiraft.engine.groups.admission import Ticket
from multiraft.errors import HostClosed, HostUnreachable, MultiraftError
from multiraft.protocols import OLDEST_RELEASE, RELEASE
from multiraft.records import UNKNOWN_REQUEST, Decoder
from multiraft.remote import wire
from multiraft.remote.messages import (
    AskForHints,
    Cancel,
    Greet,
    Hello,
    ListHosts,
    Message,
    Ping,
    SlowDown,
    Withdraw,
)
from multiraft.served.hints import Guide
from multiraft.values import dumps

STARTING_S: Final = 0.5
SLOW_DOWN_S: Final = 0.1
"""Between two requests to slow down."""
AT_HOST: Final = 1.1
"""Clients are asked to leave this multiple of the limit at the host."""
SPANS_MAX: Final = 16
WAIT_BYTES: Final = 16 << 10
"""The memory for one key's long poll, or one feed."""
COMMON: Final = (Ping, Greet, Cancel, Withdraw, AskForHints, ListHosts)
OLDER_CLIENTS: Final = (
    f"This host runs multiraft {RELEASE}: upgrade a client that runs a release before {OLDEST_RELEASE}"
)
"""Clients do not tell their release. One that is too old shows by a request that no longer exists."""
IS_NEAR: Final = ContextVar("is_near", default=False)
"""For `ListHosts`: the client runs on this machine, and is not behind a tunnel or a proxy that does."""
CLIENT: Final = ContextVar[str | None]("client", default=None)
"""The IP address that the current request came from."""

Sessions = set[Any]
"""What a service has begun for a connection. Each has a `cancel`, which is called when that ends."""


class Cancellable(Protocol):
    def cancel(self) -> None: ...


class Pending(Waiter, Protocol):
    """A request of a connection, for a service that starts it without a task.

    Attributes:
        ticket: Its admission, if the connection has seen to that. The service ends it.
        scope: The connection cancels this when the caller has left.
    """

    ticket: Ticket | None
    scope: Cancellable | None

    def drop(self) -> None:
        """End it without a result."""

    def in_task(self, run: Callable[[], Awaitable[Any]]) -> None:
        """Have a task get its result, and end its ticket. Raises: ProposalDropped."""


class BaseService(ABC):
    decoder: Decoder
    """Of its own requests, and those that are `COMMON`."""
    _is_closing = _was_ready = False

    def __init__(
        self,
        node: Node,
        guide: Guide,
        not_ready: Callable[[], str | None],
        memory: MemoryBudget,
        request_bytes: int,
    ) -> None:
        self._node, self._host, self._not_ready = node, node.cluster.host, not_ready
        self.guide, self.memory, self.request_bytes = guide, memory, request_bytes
        self.admission = self._host.upper.engine.admission
        self._slow_down: bytes | None = None
        self._slow_down_at = -inf
        self._decoding, self._polls = trio.CapacityLimiter(1), set[trio.CancelScope]()

    def refusal(self) -> Exception | None:
        if self._is_closing:
            return HostClosed("the host is stopping")
        reason = self._not_ready()
        return None if reason is None else HostUnreachable(f"the host is not ready: {reason}")

    def decode_now(self, body: bytes, decoder: Decoder | None = None) -> tuple[Any, int]:
        """Return a request's record, and an estimate of its memory. Raises: TypeError."""
        array, size = wire.decode_request(body)
        try:
            return (decoder or self.decoder).decode(array), size
        except TypeError as error:
            if str(error) != UNKNOWN_REQUEST:  # the method is known
                raise
            raise TypeError(f"{error}. {OLDER_CLIENTS}") from None

    async def decode(self, body: bytes, decoder: Decoder | None = None) -> tuple[Any, int]:
        if wire.is_quick(body):
            return self.decode_now(body, decoder)
        return await trio.to_thread.run_sync(self.decode_now, body, decoder, limiter=self._decoding)

    def start(self, _request: Message, _waiter: Pending, _owned: Sessions, /) -> bool:
        """Start a request that needs no task. Returns False for any other."""
        return False

    def slow_down(self) -> bytes | None:
        """An encoded `SlowDown`, if more requests wait than it takes to keep the host busy."""
        admission, router, now = self.admission, self._node.cluster.router, trio.current_time()
        if now < self._slow_down_at + SLOW_DOWN_S / 2:
            return self._slow_down
        self._slow_down_at, self._slow_down = now, None
        factor = AT_HOST * admission.limit / (admission.running + admission.waiting + 1)
        if factor < 1 and admission.overload()[0] is not None and admission.may_wait_in_vain():
            spans: list[tuple[bytes, bytes | None]] = [(b"", None)]
            if len(admission.lines) <= SPANS_MAX:
                # In short lines, the one request of a quiet range would be a large enough part.
                least = 1 + admission.waiting / len(admission.lines) / 4
                crowded = (owner for owner, line in admission.lines.items() if len(line) >= least)
                spans = [(keys.start, keys.end) for keys in filter(None, map(router.keys_of, crowded))]
            self._slow_down = dumps(SlowDown(factor, spans).encode())
        return self._slow_down

    def owner_of(self, _request: Message, /) -> int | None:
        """The group in whose line a request waits for admission before it gets a task, if it does."""
        return None

    def admit(self, _request: Message, owner: int, _owned: Sessions, /) -> Ticket | None:
        """Its turn has come. Returns a ticket that ends with the request's task."""
        return self.admission.enter(owner)

    @abstractmethod
    async def run(self, request: Message, owned: Sessions | None = None, /) -> Any:
        """Return a request's result. A transaction that it begins is added to `owned`."""

    async def _is_ready(self) -> bool:
        return not await self._host.not_ready()

    async def _hello(self) -> Hello:
        with trio.move_on_after(STARTING_S):  # a busy host may need longer, and then repeats its last answer
            try:
                self._was_ready = await self._is_ready()
            except MultiraftError:
                self._was_ready = False
        return {
            "cluster": self._node.identity(),
            "host": self._host.address,
            "address": self.guide.own_address(),
            "now_ms": self._host.now_ms(),
            "request_bytes": self.request_bytes,
            "current": True,
            "withdraws": True,
            "ready": self._was_ready,
            "trouble": self._node.unhealthy() or self._host.disk_full,
            "silent": self._host.upper.engine.silent_hosts(),
        }

    async def _hosts(self) -> dict[str, str | None]:
        return await self.guide.all_addresses(is_near=IS_NEAR.get())

    @contextmanager
    def _poll(self, seconds: float) -> Iterator[trio.CancelScope]:
        with trio.move_on_after(seconds) as scope:
            self._polls.add(scope)
            try:
                yield scope
            finally:
                self._polls.remove(scope)

    def end_polls(self) -> None:
        for scope in self._polls:
            scope.cancel()
