"""Blocking and multi-key pops, which lists and sorted sets have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any

from multiraft.kv.redis.commands.plan import AnyFunction, AnyPlan, Blocking, Command, Plan, Procedure, one
from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, at_least, choice, double, keywords
from multiraft.kv.types.numbers import INTEGER_MAX


def timeout_s(word: bytes, now: int) -> float:
    """Raises: Wrong."""
    seconds = double(word, "ERR timeout is not a float or out of range")
    if seconds <= -0.001:
        raise Wrong("ERR timeout is negative")
    if seconds * 1000 + now > INTEGER_MAX:
        raise Wrong("ERR timeout is out of range")
    return seconds if seconds > 0 else inf


def blocking_pop(
    pop: AnyFunction, kind: str, front: bool, words_of: Callable[[Any], Iterable[Reply]]
) -> Command:
    """BLPOP, BRPOP, BZPOPMIN and BZPOPMAX."""

    def take(key: bytes) -> Plan:
        return one(pop, key, front, 1, shape=lambda found: [key, *words_of(found[0])] if found else None)

    def plan(words: Words, now: int) -> Blocking:
        return Blocking(words[:-1], timeout_s(words[-1], now), kind, take)

    return Command(plan, 2, None, True, last_key=-2)


def multi_pop(pop: AnyFunction, kind: str, ends: Mapping[bytes, bool], *, blocks: bool) -> Command:
    """LMPOP, ZMPOP, BLMPOP and BZMPOP."""

    def plan(words: Words, now: int) -> AnyPlan:
        amount, *rest = words[blocks:]
        size = at_least(1, amount, "ERR numkeys should be greater than 0")
        if size >= len(rest):
            raise Wrong(SYNTAX)
        names, front, count = rest[:size], choice(rest[size], ends), 0
        for _, (word,) in keywords(rest[size + 1 :], {b"COUNT": 1}):
            if count:
                raise Wrong(SYNTAX)
            count = at_least(1, word, "ERR count should be greater than 0")

        def take(key: bytes, empty: Reply = None) -> Plan:
            return one(pop, key, front, count or 1, shape=lambda found: [key, found] if found else empty)

        if blocks:
            return Blocking(names, timeout_s(words[0], now), kind, take)
        return (
            take(names[0], NULL_ARRAY) if size == 1 else Procedure(names, Blocking(names, 0, kind, take).run)
        )

    return Command(plan, 3 + blocks, None, True, first_key=0, last_key=0, step=0)
