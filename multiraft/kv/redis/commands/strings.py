"""Commands on strings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from multiraft.kv.redis.commands.plan import (
    Command,
    Plan,
    Planner,
    Procedure,
    Transaction,
    done,
    for_each,
    one,
    plain,
    refusal_in,
    refuse_unless_missing,
)
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, keywords, number
from multiraft.kv.types import keys, strings
from multiraft.kv.types.numbers import INTEGER_MAX
from multiraft.kv.types.tags import STRING, WRONG_TYPE
from multiraft.ranges import Refused, check_key

_UNITS: Final = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
"""Milliseconds per unit, and whether the time is relative."""


def _expiry(word: bytes, unit: bytes, now: int, name: str) -> int:
    """Turn an option of SET or GETEX into an expiry time, which is 1 if it has passed. Raises: Wrong."""
    size, relative = _UNITS[unit]
    amount = number(word)
    at = amount * size + (now if relative else 0)
    if amount <= 0 or at > INTEGER_MAX:
        raise Wrong(f"ERR invalid expire time in '{name}' command")
    return at if at > now else 1


def _set(words: Words, now: int) -> Plan:
    key, value, *options = words
    unit, amount, keep, only, old = b"", b"", False, None, False
    at = 0
    while at < len(options):
        option = options[at].upper()
        if option in _UNITS and unit in {b"", option} and not keep and at + 1 < len(options):
            unit, amount = option, options[at + 1]
            at += 1
        elif option == b"KEEPTTL" and not unit:
            keep = True
        elif option == b"NX" and only is not True:
            only = False
        elif option == b"XX" and only is not False:
            only = True
        elif option == b"GET":
            old = True
        else:
            raise Wrong(SYNTAX)
        at += 1
    expires = _expiry(amount, unit, now, "set") if unit else 0
    return one(strings.put, key, value, expires, keep, only, old)


def _set_for(name: str, unit: bytes) -> Planner:
    """SETEX and PSETEX."""

    def plan(words: Words, now: int) -> Plan:
        key, amount, value = words
        return one(strings.put, key, value, _expiry(amount, unit, now, name), False, None, False)

    return plan


def _set_if_new(words: Words, _: int) -> Plan:
    key, value = words
    return one(strings.put, key, value, 0, False, False, False, shape=lambda result: int(result is not None))


def _get_and_set(words: Words, _: int) -> Plan:
    key, value = words
    return one(strings.put, key, value, 0, False, None, True)


def _get_and_expire(words: Words, now: int) -> Plan:
    key, options = words[0], dict(keywords(words[1:], dict.fromkeys(_UNITS, 1) | {b"PERSIST": 0}))
    if not options:
        return one(strings.get, key)
    if len(options) > 1:
        raise Wrong(SYNTAX)
    unit, amount = options.popitem()
    try:
        return one(strings.get_and_expire, key, _expiry(amount[0], unit, now, "getex") if amount else 0)
    except Wrong as wrong:
        return refuse_unless_missing(key, STRING, wrong, None)


def _add(sign: int, named: bool) -> Planner:
    """INCR, DECR, INCRBY and DECRBY."""

    def plan(words: Words, _: int) -> Plan:
        amount = number(words[1]) if named else 1
        if sign < 0 and amount == -(1 << 63):
            raise Wrong("ERR decrement would overflow")
        return one(strings.add, words[0], sign * amount)

    return plan


def _get_range(words: Words, _: int) -> Plan:
    key, first, last = words
    return one(strings.get_range, key, number(first), number(last))


def _set_range(words: Words, _: int) -> Plan:
    key, offset, piece = words
    at = number(offset)
    if at < 0:
        raise Wrong("ERR offset is out of range")
    return one(strings.set_range, key, at, piece)


def _put_many(words: Words, _: int) -> Plan:
    if len(words) % 2:
        raise Wrong("ERR wrong number of arguments for 'mset' command")
    pairs = list(zip(words[::2], words[1::2], strict=True))
    for key, _value in pairs:
        check_key(key)
    calls = [(strings.put, key, value, 0, False, None, False) for key, value in pairs]
    return Plan(calls, done, write=True, several=True)


def _values(results: Sequence[object]) -> Reply:
    """MGET answers nil for a key of another type."""
    return refusal_in(results, but=WRONG_TYPE) or [
        None if type(result) is Refused else result for result in results
    ]


def _put_many_if_new(words: Words, now: int) -> Procedure:
    if len(words) % 2:
        raise Wrong("ERR wrong number of arguments for 'msetnx' command")

    async def run(tx: Transaction) -> Reply:
        if any(await tx.preview_many([(keys.exists, key) for key in words[::2]])):
            return 0
        for call in _put_many(words, now).calls:
            tx.call(*call)
        return 1

    return Procedure(words[::2], run)


COMMANDS: Final = {
    b"GET": plain(strings.get, 1, 1),
    b"SET": Command(_set, 2, None, True),
    b"SETNX": Command(_set_if_new, 2, 2, True),
    b"SETEX": Command(_set_for("setex", b"EX"), 3, 3, True),
    b"PSETEX": Command(_set_for("psetex", b"PX"), 3, 3, True),
    b"GETSET": Command(_get_and_set, 2, 2, True),
    b"GETDEL": plain(strings.take, 1, 1),
    b"GETEX": Command(_get_and_expire, 1, None, True),
    b"MGET": Command(lambda words, _: for_each(strings.get, words, _values), 1, None, False, last_key=-1),
    b"MSET": Command(_put_many, 2, None, True, last_key=-1, step=2),
    b"INCR": Command(_add(1, False), 1, 1, True),
    b"DECR": Command(_add(-1, False), 1, 1, True),
    b"INCRBY": Command(_add(1, True), 2, 2, True),
    b"DECRBY": Command(_add(-1, True), 2, 2, True),
    b"INCRBYFLOAT": plain(strings.add_float, 2, 2),
    b"APPEND": plain(strings.append, 2, 2),
    b"STRLEN": plain(strings.length, 1, 1),
    b"GETRANGE": Command(_get_range, 3, 3, False),
    b"SETRANGE": Command(_set_range, 3, 3, True),
    b"SUBSTR": Command(_get_range, 3, 3, False),
    b"MSETNX": Command(_put_many_if_new, 2, None, True, last_key=-1, step=2),
}
