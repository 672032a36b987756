"""Scans, random choices and listings, which hashes, sets and sorted sets have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from random import getrandbits
from typing import Any, Final

from multiraft.kv.redis.commands.plan import AnyFunction, Command, Plan, first, one, refuse_unless_missing
from multiraft.kv.redis.commands.reply import Members, Pairs, Reply
from multiraft.kv.redis.glob import matcher
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, negatable, read_cursor, read_options
from multiraft.kv.types.numbers import INTEGER_MAX, integer

_SCAN_COUNT_MIN: Final = 100
"""A round trip costs more than reading this many elements."""
_INTSET_MAX: Final = 512


def names(pairs: Iterable[Sequence[Any]]) -> list[bytes]:
    return [pair[0] for pair in pairs]


def as_set(members: list[bytes]) -> Members:
    """Redis lists a small set of integers in ascending order, and applications come to rely on that."""
    numeric = len(members) <= _INTSET_MAX and all(integer(member) is not None for member in members)
    return Members(sorted(members, key=int) if numeric else members)


def scan_command(function: AnyFunction, tag: int, words_of: Callable[[Any], Words]) -> Command:
    """`words_of` turns an element into its part of the reply, which starts with its name."""

    def plan(words: Words, _: int) -> Plan:
        key, cursor = words[0], read_cursor(words[1])
        try:
            pattern, count, _kind = read_options(words[2:], kinds=False)
        except Wrong as wrong:
            return refuse_unless_missing(key, tag, wrong, [b"0", []])
        wanted = matcher(pattern)

        def shape(result: Any) -> Reply:
            found = [word for each in map(words_of, result[1]) if wanted(each[0]) for word in each]
            return [b"%d" % result[0], found]

        return one(function, key, cursor, max(count, _SCAN_COUNT_MIN), shape=shape)

    return Command(plan, 2, None, False)


def random_command(function: AnyFunction, with_values: bytes | None = None) -> Command:
    def plan(words: Words, _: int) -> Plan:
        key, seed = words[0], getrandbits(63)
        if len(words) == 1:
            return one(function, key, 1, seed, shape=lambda found: first(names(found)))
        if words[2:] and not with_values:
            raise Wrong(SYNTAX)
        count = negatable(words[1])
        if len(words) == 2:
            return one(function, key, count, seed, shape=names)
        if words[3:] or words[2].upper() != with_values:
            raise Wrong(SYNTAX)
        if abs(count) > INTEGER_MAX // 2:
            raise Wrong("ERR value is out of range")
        return one(function, key, count, seed, shape=Pairs)

    return Command(plan, 1, None, False)
