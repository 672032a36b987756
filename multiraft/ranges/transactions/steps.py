"""Runs a transaction whose body is in another thread or process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from multiraft.engine.groups.later import Later
from multiraft.errors import HostClosed, outcome_unknown
from multiraft.ranges.transactions.transaction import Body, Transaction


class Steps:
    """Turns `transact` inside out: the owner takes each attempt, and reports what the body did with it.

    Attributes:
        result: The transaction's result, once `attempt` has returned None.
        tx: The open attempt.
    """

    def __init__(self) -> None:
        self.result: Any = None
        self._error: Exception | None = None
        self.tx: Transaction | None = None
        self._is_ready = False
        self._waiting: list[Later] = []

    async def run(self, transact: Callable[[Body], Awaitable[Any]]) -> None:
        """Run the transaction, in a task of its own. Cancel the task to abandon it."""
        try:
            self.result = await transact(self._body)
        except Exception as error:
            self._error = error
        except BaseException:  # from within a nursery, a cancellation arrives as a group
            self._error = outcome_unknown(HostClosed(), "the transaction was interrupted")
            raise
        finally:
            self.tx = None
            self._wake()

    def _wake(self) -> None:
        waiting, self._waiting, self._is_ready = self._waiting, [], True
        for each in waiting:
            each.resolve(None)

    async def _body(self, tx: Transaction, *_: object) -> Any:
        self.tx, self._reported = tx, trio.Event()
        self._wake()
        await self._reported.wait()
        error, self._error = self._error, None
        if error is not None:
            raise error
        return self.result

    async def attempt(self) -> Transaction | None:
        """Return the open attempt, or None if the transaction has committed. Raises: Why it failed."""
        if not self._is_ready:
            self._waiting.append(ready := Later())
            await ready
        if self._error is not None:
            raise self._error
        return self.tx

    async def report(self, result: object, error: Exception | None) -> Transaction | None:
        """End the open attempt with the body's result or exception, and return the next `attempt`."""
        if self.tx is not None:
            self.result, self._error, self.tx, self._is_ready = result, error, None, False
            self._reported.set()
        return await self.attempt()
