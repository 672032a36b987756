"""What a host keeps between a client's requests. All of it is bounded, and clients survive its loss."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import trio

from multiraft.errors import ProposalDropped
from multiraft.ranges.model.errors import TransactionTooLarge
from multiraft.ranges.requests.tasks import Tasks
from multiraft.ranges.transactions.coordinator import Body
from multiraft.ranges.transactions.steps import Steps

MEMORY_BYTES: Final = 256 << 20
"""For decoded requests and the read sets of open transactions."""
SESSION_BYTES: Final = 64 << 20
SESSIONS_MAX: Final = 4096
IDLE_S: Final = 60.0
"""A transaction is abandoned this long after its last request."""


class Session:
    """A transaction whose body runs in a client."""

    def __init__(self) -> None:
        self.steps, self.scope = Steps(), trio.CancelScope()
        self.size = 0
        self.is_open = True


class Sessions:
    def __init__(self, tasks: Tasks) -> None:
        self.used = 0
        self.open: dict[bytes, Session] = {}
        self._tasks = tasks

    def _take(self, size: int) -> None:
        if self.used + size > MEMORY_BYTES:
            raise ProposalDropped("the host is busy with large requests and transactions")
        self.used += size

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Account for a request's memory. Raises: ProposalDropped."""
        self._take(size)
        try:
            yield
        finally:
            self.used -= size

    def begin(self, name: bytes, transact: Callable[[Body], Awaitable[Any]]) -> None:
        """Start a transaction, unless it is open already. Raises: ProposalDropped, HostClosed."""
        self._tasks.check_open()
        if name in self.open:
            return
        if len(self.open) >= SESSIONS_MAX:
            raise ProposalDropped(f"the host already has {SESSIONS_MAX} open transactions")
        self.open[name] = Session()
        self._tasks.nursery.start_soon(self._run, name, self.use(name), transact)

    async def _run(self, name: bytes, session: Session, transact: Callable[[Body], Awaitable[Any]]) -> None:
        try:
            with session.scope:
                await session.steps.run(transact)
        finally:
            del self.open[name]
            session.is_open = False
            self.release(session)

    def use(self, name: bytes) -> Session:
        """Return an open transaction, and restart its idle timer. Raises: ProposalDropped."""
        if name not in self.open:
            raise ProposalDropped(
                f"the transaction is not open on this host; it may have idled for {IDLE_S:g} s"
            )
        session = self.open[name]
        session.scope.deadline = trio.current_time() + IDLE_S
        return session

    def charge(self, session: Session, size: int) -> None:
        """Account for a read that is recorded. If it does not fit, the transaction ends."""
        if session.size + size > SESSION_BYTES:
            session.scope.cancel()
            raise TransactionTooLarge(
                f"a client's transaction can record at most {SESSION_BYTES} bytes of reads"
            )
        if session.is_open:
            try:
                self._take(size)
            except ProposalDropped:
                session.scope.cancel()
                raise
            session.size += size

    def release(self, session: Session) -> None:
        self.used -= session.size
        session.size = 0
