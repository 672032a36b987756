"""Runs a transaction whose body is in another thread or process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from multiraft.errors import HostClosed, outcome_unknown
from multiraft.ranges.transactions.coordinator import Body
from multiraft.ranges.transactions.transaction import Transaction


class Steps:
    """Turns `transact` inside out: the owner takes each attempt, and reports what the body did with it.

    Attributes:
        result: The transaction's result, once `attempt` has returned None.
    """

    def __init__(self) -> None:
        self.result: Any = None
        self._error: Exception | None = None
        self._tx: Transaction | None = None
        self._ready, self._reported = trio.Event(), trio.Event()

    async def run(self, transact: Callable[[Body], Awaitable[Any]]) -> None:
        """Run the transaction, in a task of its own. Cancel the task to abandon it."""
        try:
            self.result = await transact(self._body)
        except Exception as error:
            self._error = error
        except trio.Cancelled:
            self._error = outcome_unknown(HostClosed(), "the transaction was interrupted")
            raise
        finally:
            self._tx = None
            self._ready.set()

    async def _body(self, tx: Transaction, *_: object) -> Any:
        self._tx, self._reported = tx, trio.Event()
        self._ready.set()
        await self._reported.wait()
        error, self._error = self._error, None
        if error is not None:
            raise error
        return self.result

    async def attempt(self) -> Transaction | None:
        """Return the open attempt, or None if the transaction has committed. Raises: Why it failed."""
        await self._ready.wait()
        if self._error is not None:
            raise self._error
        return self._tx

    async def report(self, result: object, error: Exception | None) -> Transaction | None:
        """End the open attempt with the body's result or exception, and return the next `attempt`."""
        if self._tx is not None:
            self.result, self._error, self._tx, self._ready = result, error, None, trio.Event()
            self._reported.set()
        return await self.attempt()
