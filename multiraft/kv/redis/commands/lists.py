"""Commands on lists."""

from __future__ import annotations

from functools import partial
from typing import Final

from multiraft.kv.redis.commands import pops
from multiraft.kv.redis.commands.plan import (
    AnyFunction,
    Blocking,
    Command,
    Plan,
    Procedure,
    Shape,
    Transaction,
    done,
    first,
    one,
    plain,
    refusal_in,
    refuse_unless_missing,
    same,
)
from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.redis.words import Words, Wrong, at_least, choice, keywords, number
from multiraft.kv.types import lists
from multiraft.kv.types.tags import LIST

_ENDS: Final = {b"LEFT": True, b"RIGHT": False}
_ZERO_RANK: Final = (
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
    "or use negative to start from the end of the list"
)


def _push(*, left: bool, create: bool) -> Command:
    return Command(lambda words, _: one(lists.push, words[0], left, create, *words[1:]), 2, None, True)


def _pop(left: bool, words: Words, _: int) -> Plan:
    if len(words) > 2:
        raise Wrong(f"ERR wrong number of arguments for '{'lpop' if left else 'rpop'}' command")
    if len(words) == 1:
        return one(lists.pop, words[0], left, 1, shape=first)
    count = at_least(0, words[1])
    return one(lists.pop, words[0], left, count, shape=lambda found: NULL_ARRAY if found is None else found)


def _at_index(function: AnyFunction, shape: Shape, if_missing: Reply, words: Words, _: int) -> Plan:
    try:
        return one(function, words[0], number(words[1]), *words[2:], shape=shape)
    except Wrong as wrong:
        return refuse_unless_missing(words[0], LIST, wrong, if_missing)


def _between(function: AnyFunction, shape: Shape, words: Words, _: int) -> Plan:
    return one(function, words[0], number(words[1]), number(words[2]), shape=shape)


def _insert(words: Words, _: int) -> Plan:
    return one(lists.insert, words[0], choice(words[1], {b"BEFORE": False, b"AFTER": True}), *words[2:])


def _find(words: Words, _: int) -> Plan:
    rank, limits = 1, {}
    for option, (word,) in keywords(words[2:], {b"RANK": 1, b"COUNT": 1, b"MAXLEN": 1}):
        if option != b"RANK":
            limits[option] = at_least(0, word, f"ERR {option.decode()} can't be negative")
        elif not (rank := number(word)):
            raise Wrong(_ZERO_RANK)
    count, within = limits.get(b"COUNT", 1), limits.get(b"MAXLEN", 0)
    return one(
        lists.find, words[0], words[1], rank, count, within, shape=same if b"COUNT" in limits else first
    )


def _move(words: Words, _: int) -> Plan | Procedure:
    source, target, *ends = words
    from_left, to_left = (choice(end, _ENDS) for end in ends or (b"RIGHT", b"LEFT"))
    if source == target:
        return one(lists.rotate, source, from_left, to_left)

    async def run(tx: Transaction) -> Reply:
        element, size = await tx.preview_many(
            [(lists.get, source, 0 if from_left else -1), (lists.length, target)]
        )
        if element is None:
            return None
        if refusal := refusal_in([element, size]):
            return refusal
        tx.call(lists.pop, source, from_left, 1)
        tx.call(lists.push, target, to_left, True, element)
        return element

    return Procedure([source, target], run)


def _blocking_move(words: Words, now: int) -> Blocking:
    move = _move(words[:-1], now)
    return Blocking(words[:1], pops.timeout_s(words[-1], now), "list", lambda _: move, empty=None)


COMMANDS: Final = {
    b"LPUSH": _push(left=True, create=True),
    b"RPUSH": _push(left=False, create=True),
    b"LPUSHX": _push(left=True, create=False),
    b"RPUSHX": _push(left=False, create=False),
    b"LPOP": Command(partial(_pop, True), 1, None, True),
    b"RPOP": Command(partial(_pop, False), 1, None, True),
    b"LLEN": plain(lists.length, 1, 1),
    b"LINDEX": Command(partial(_at_index, lists.get, same, None), 2, 2, False),
    b"LSET": Command(partial(_at_index, lists.replace, done, lists.NO_SUCH_KEY), 3, 3, True),
    b"LRANGE": Command(partial(_between, lists.get_range, same), 3, 3, False),
    b"LTRIM": Command(partial(_between, lists.trim, done), 3, 3, True),
    b"LINSERT": Command(_insert, 4, 4, True),
    b"LREM": Command(lambda words, _: one(lists.remove, words[0], number(words[1]), words[2]), 3, 3, True),
    b"LPOS": Command(_find, 2, None, False),
    b"LMOVE": Command(_move, 4, 4, True, last_key=2),
    b"RPOPLPUSH": Command(_move, 2, 2, True, last_key=2),
    b"BLMOVE": Command(_blocking_move, 5, 5, True, last_key=2),
    b"BRPOPLPUSH": Command(_blocking_move, 3, 3, True, last_key=2),
    b"BLPOP": pops.blocking_pop(lists.pop, "list", True, lambda element: [element]),
    b"BRPOP": pops.blocking_pop(lists.pop, "list", False, lambda element: [element]),
    b"LMPOP": pops.multi_pop(lists.pop, "list", _ENDS, blocks=False),
    b"BLMPOP": pops.multi_pop(lists.pop, "list", _ENDS, blocks=True),
}
