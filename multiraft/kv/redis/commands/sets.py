"""Commands on sets. Unions, intersections and differences are in algebra.py."""

from __future__ import annotations

from random import getrandbits
from typing import Final

from multiraft.kv.redis.commands import elements
from multiraft.kv.redis.commands.plan import (
    Command,
    Plan,
    Procedure,
    Transaction,
    first,
    one,
    plain,
    refusal_in,
)
from multiraft.kv.redis.commands.reply import Members, Reply
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, at_least
from multiraft.kv.types import sets
from multiraft.kv.types.tags import SET


def _pop(words: Words, _: int) -> Plan:
    if len(words) > 2:
        raise Wrong(SYNTAX)
    if len(words) == 1:
        return one(sets.pop, words[0], 1, getrandbits(63), shape=first)
    return one(sets.pop, words[0], at_least(0, words[1]), getrandbits(63), shape=Members)


def _move(words: Words, _: int) -> Procedure:
    source, target, member = words

    async def run(tx: Transaction) -> Reply:
        found = await tx.preview_many(
            [(sets.length, source), (sets.contains, source, member), (sets.length, target)]
        )
        if found[0] and (refusal := refusal_in(found)):
            return refusal
        (present,) = found[1]
        if present and source != target:
            tx.call(sets.remove, source, member)
            tx.call(sets.add, target, member)
        return present

    return Procedure([source, target], run)


COMMANDS: Final = {
    b"SADD": plain(sets.add, 2, None),
    b"SREM": plain(sets.remove, 2, None),
    b"SCARD": plain(sets.length, 1, 1),
    b"SISMEMBER": plain(sets.contains, 2, 2, first),
    b"SMISMEMBER": plain(sets.contains, 2, None),
    b"SMEMBERS": plain(sets.get_all, 1, 1, elements.as_set),
    b"SPOP": Command(_pop, 1, None, True),
    b"SMOVE": Command(_move, 3, 3, True, last_key=2),
    b"SRANDMEMBER": elements.random_command(sets.sample),
    b"SSCAN": elements.scan_command(sets.scan, SET, lambda member: [member]),
}
