"""The three kinds of plan that a command can make.

Each has `keys` and `await plan.run(tx)`, which returns the reply inside a transaction and never blocks. An
error is a `Refused` reply, and the command has buffered no change then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import attrs

from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.redis.words import Words, Wrong
from multiraft.kv.types.keys import describe
from multiraft.kv.types.tags import WRONG_TYPE
from multiraft.ranges import Function, Item, Refused, check_key

AnyFunction = Function[..., Any]
Call = tuple[Any, ...]
"""A function, a key and the function's arguments."""
Shape = Callable[[Any], Reply]

STRINGS_AT_ONCE: Final = 8
"""So many of the largest strings fit one read."""


class Transaction(Protocol):
    """The part of `multiraft.ranges.Transaction` that commands use."""

    def call(self, function: AnyFunction, key: bytes, /, *args: Any) -> None: ...

    async def preview(self, function: AnyFunction, key: bytes, /, *args: Any) -> Any: ...

    async def preview_many(self, calls: Sequence[Call], /) -> list[Any]: ...

    def _copy(self, item: Item) -> Any: ...


@attrs.define
class Plan:
    """Calls that are known in advance, to be run as one atomic batch."""

    calls: Sequence[Call]
    shape: Shape
    """Makes the reply from the only result, or from the list of results if there are `several`."""
    write: bool
    several: bool = False

    @property
    def keys(self) -> Words:
        return [call[1] for call in self.calls]

    def reply(self, results: Sequence[Any]) -> Reply:
        if self.several:
            return self.shape(results)
        return results[0] if type(results[0]) is Refused else self.shape(results[0])

    async def run(self, tx: Transaction) -> Reply:
        return self.reply(await tx.preview_many(self.calls))


def _check_keys(_plan: object, _attribute: object, keys: Words) -> None:
    for key in keys:
        check_key(key)


@attrs.define
class Procedure:
    """A command whose calls depend on what it reads. `run` is for `db.transact`, which may repeat it."""

    keys: Words = attrs.field(validator=_check_keys)
    run: Callable[[Transaction], Awaitable[Reply]]


@attrs.define
class Blocking:
    """Takes elements from the first of `keys` that exists, and waits while none does.

    A timeout is answered with `NULL_ARRAY`. Once the client waits, a key of another type than `kind` counts
    as missing.
    """

    keys: Words = attrs.field(validator=_check_keys)
    timeout_s: float
    """`math.inf` for no timeout."""
    kind: str
    """As TYPE names it."""
    take: Callable[[bytes], Plan | Procedure]
    """The plan for one key. If the key is missing, it changes nothing and its reply is None."""
    empty: Reply = NULL_ARRAY
    """The reply inside a transaction when all keys are missing."""

    async def run(self, tx: Transaction) -> Reply:
        for key in self.keys:
            if (reply := await self.take(key).run(tx)) is not None:
                return reply
        return self.empty


AnyPlan = Plan | Procedure | Blocking
Planner = Callable[[Words, int], AnyPlan]


@attrs.frozen
class Command:
    """A command's planner, and what COMMAND says about it."""

    plan: Planner
    """Gets the words after the name, and the time in milliseconds. Raises: Wrong, ValueError."""
    least: int
    """Words after the name. The caller checks both bounds."""
    most: int | None
    write: bool
    last_key: int = 1
    step: int = 1
    first_key: int = 1
    """0 if the positions of the keys depend on the arguments."""

    def make_plan(self, words: Words, now: int) -> AnyPlan:
        """Raises: Wrong."""
        try:
            return self.plan(words, now)
        except ValueError as wrong:
            raise Wrong(f"ERR {wrong}") from None


def same(result: Any) -> Reply:
    return result


def done(_: Any) -> Reply:
    return "OK"


def first(results: Sequence[Reply] | None) -> Reply:
    return results[0] if results else None


def refusal_in(results: Sequence[object], *, but: Refused | None = None) -> Refused | None:
    """Return the first error among the results, ignoring `but`."""
    return next((each for each in results if type(each) is Refused and each != but), None)


def one(function: AnyFunction, key: bytes, *args: object, shape: Shape = same) -> Plan:
    """Plan a single call."""
    check_key(key)
    return Plan([(function, key, *args)], shape, not function.read_only)


def refuse_unless_missing(key: bytes, tag: int, wrong: Wrong, if_missing: Reply) -> Plan:
    """Plan the reply to a bad argument that Redis only parses after it has found the key."""
    replies = {None: if_missing, tag: Refused(str(wrong))}
    return one(describe, key, shape=lambda found: replies.get(found[0], WRONG_TYPE))


def for_each(function: AnyFunction, keys: Words, shape: Shape) -> Plan:
    """Plan the same call for several keys."""
    for key in keys:
        check_key(key)
    return Plan([(function, key) for key in keys], shape, not function.read_only, several=True)


def plain(function: AnyFunction, least: int, most: int | None, shape: Shape = same) -> Command:
    """Declare a command whose words are a function's key and arguments."""
    return Command(lambda words, _: one(function, *words, shape=shape), least, most, not function.read_only)
