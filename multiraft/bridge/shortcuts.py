"""The most frequent calls, started with a callback: a trio task for each would cost as much as the call.

A shortcut takes a waiter and the call's positional arguments, and returns False if the call needs a task.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from multiraft.ranges.database import Database
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.functions import GET, PUT
from multiraft.ranges.model.limits import check_bytes, check_key

if TYPE_CHECKING:
    from multiraft.cluster.routing.batching import Waiter


class _OnlyResult:
    __slots__ = ("_waiter",)

    def __init__(self, waiter: Waiter) -> None:
        self._waiter = waiter

    @property
    def listening(self) -> bool:
        return bool(getattr(self._waiter, "listening", True))

    def resolve(self, results: Any) -> None:
        self._waiter.resolve(results[0])

    def fail(self, error: Exception) -> None:
        self._waiter.fail(error)


def _submit(waiter: Waiter, db: Database, call: Call, write: bool) -> bool:
    db._local.submit([call], write, _OnlyResult(waiter))
    return True


def get(waiter: Waiter, db: Database, key: bytes) -> bool:
    key = check_key(key)
    return _submit(waiter, db, (GET, key), False)


def put(waiter: Waiter, db: Database, key: bytes, value: bytes) -> bool:
    key, value = check_key(key), check_bytes(value, "a value")
    return _submit(waiter, db, (PUT, key, value), True)


def call(waiter: Waiter, db: Database, *invocation: Any) -> bool:
    made = db._catalog.make_call(invocation)
    return _submit(waiter, db, made, db._catalog.writes([made]))


SHORTCUTS: Final[dict[object, Callable[..., bool]]] = {
    Database.get: get,
    Database.put: put,
    Database.call: call,
}
