"""Commands on keys of any type."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from multiraft.kv.redis.commands import storing
from multiraft.kv.redis.commands.plan import (
    Command,
    Plan,
    Planner,
    Procedure,
    Transaction,
    for_each,
    one,
    plain,
    refusal_in,
)
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import Words, Wrong, keywords, number
from multiraft.kv.types import keys, lists
from multiraft.kv.types.numbers import INTEGER_MAX
from multiraft.ranges import Refused


def _expire(name: str, size: int, relative: bool) -> Planner:
    """EXPIRE and its variants, which accept times in the past."""

    def plan(words: Words, now: int) -> Plan:
        key, amount, *options = words
        chosen = {option.upper() for option in options}
        for option in options:
            if option.upper() not in {b"NX", b"XX", b"GT", b"LT"}:
                raise Wrong(f"ERR Unsupported option {option.decode(errors='replace')}")
        if b"NX" in chosen and len(chosen) > 1:
            raise Wrong("ERR NX and XX, GT or LT options at the same time are not compatible")
        if chosen >= {b"GT", b"LT"}:
            raise Wrong("ERR GT and LT options at the same time are not compatible")
        at = number(amount) * size + (now if relative else 0)
        if number(amount) * size < -INTEGER_MAX - 1 or at > INTEGER_MAX:
            raise Wrong(f"ERR invalid expire time in '{name}' command")
        condition = "".join(sorted(option.decode().lower() for option in chosen))
        return one(keys.expire, key, at if at > now else 1, condition)

    return plan


def _left(size: int) -> Planner:
    """TTL and PTTL: how long from now."""

    def plan(words: Words, now: int) -> Plan:
        def shape(expires: int | None) -> Reply:
            if expires is None:
                return -2
            return (max(expires - now, 0) + size // 2) // size if expires else -1

        return one(keys.expiry, words[0], shape=shape)

    return plan


def _when(size: int) -> Planner:
    """EXPIRETIME and PEXPIRETIME."""

    def shape(expires: int | None) -> Reply:
        return -2 if expires is None else (expires + size // 2) // size if expires else -1

    return lambda words, _: one(keys.expiry, words[0], shape=shape)


def _total(results: Sequence[Any]) -> Reply:
    return refusal_in(results) or sum(results)


async def _copy_key(tx: Transaction, source: bytes, target: bytes, replace: bool) -> int | Refused | None:
    """Return whether the key was copied, or None if it is missing."""
    dump = await storing.read_item(tx, source)
    if dump is None:
        return None
    if source == target or (not replace and await tx.preview(keys.exists, target)):
        return 0
    if isinstance(dump, Refused):
        return dump
    await storing.store_item(tx, target, *dump)
    return 1


def _rename(replace: bool, words: Words, _: int) -> Procedure:
    async def run(tx: Transaction) -> Reply:
        copied = await _copy_key(tx, words[0], words[1], replace)
        if not isinstance(copied, int):
            return copied or lists.NO_SUCH_KEY
        if copied:
            tx.call(keys.delete, words[0])
        return "OK" if replace else copied

    return Procedure(words, run)


def _copy(words: Words, _: int) -> Procedure:
    replace = False
    for option, arguments in keywords(words[2:], {b"REPLACE": 0, b"DB": 1}):
        if option == b"REPLACE":
            replace = True
        elif number(arguments[0]):
            raise Wrong("ERR DB index is out of range")
    if words[0] == words[1]:
        raise Wrong("ERR source and destination objects are the same")

    async def run(tx: Transaction) -> Reply:
        return await _copy_key(tx, words[0], words[1], replace) or 0

    return Procedure(words[:2], run)


def _object(words: Words, _: int) -> Plan:
    """Keys never share a value, so its reference count is 1."""
    if len(words) != 2 or words[0].upper() != b"REFCOUNT":
        raise Wrong("ERR multiraft supports only OBJECT REFCOUNT key")
    return one(keys.exists, words[1], shape=lambda found: found or None)


COMMANDS: Final = {
    b"DEL": Command(lambda words, _: for_each(keys.delete, words, _total), 1, None, True, last_key=-1),
    b"UNLINK": Command(lambda words, _: for_each(keys.delete, words, _total), 1, None, True, last_key=-1),
    b"EXISTS": Command(lambda words, _: for_each(keys.exists, words, _total), 1, None, False, last_key=-1),
    b"TOUCH": Command(lambda words, _: for_each(keys.exists, words, _total), 1, None, False, last_key=-1),
    b"TYPE": plain(keys.kind, 1, 1),
    b"EXPIRE": Command(_expire("expire", 1000, True), 2, None, True),
    b"PEXPIRE": Command(_expire("pexpire", 1, True), 2, None, True),
    b"EXPIREAT": Command(_expire("expireat", 1000, False), 2, None, True),
    b"PEXPIREAT": Command(_expire("pexpireat", 1, False), 2, None, True),
    b"TTL": Command(_left(1000), 1, 1, False),
    b"PTTL": Command(_left(1), 1, 1, False),
    b"EXPIRETIME": Command(_when(1000), 1, 1, False),
    b"PEXPIRETIME": Command(_when(1), 1, 1, False),
    b"PERSIST": Command(lambda words, _: one(keys.expire, words[0], 0, ""), 1, 1, True),
    b"RENAME": Command(partial(_rename, True), 2, 2, True, last_key=2),
    b"RENAMENX": Command(partial(_rename, False), 2, 2, True, last_key=2),
    b"OBJECT": Command(_object, 1, None, False, first_key=2, last_key=2),
    b"COPY": Command(_copy, 2, None, True, last_key=2),
}
