"""Commands on sorted sets. Unions, intersections and differences are in algebra.py."""

from __future__ import annotations

from functools import partial
from typing import Final

from multiraft.kv.redis.commands import elements, pops, storing
from multiraft.kv.redis.commands.plan import (
    AnyFunction,
    Command,
    Plan,
    Procedure,
    Transaction,
    first,
    one,
    plain,
)
from multiraft.kv.redis.commands.reply import Pairs, Reply, float_text
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, at_least, choice, double, keywords, number
from multiraft.kv.types import sorted_sets
from multiraft.kv.types.sorted_sets import CH, GT, INCR, LEX, LT, NX, RANK, SCORE, XX, score_bound
from multiraft.kv.types.tags import SORTED_SET

_FLAGS: Final = {b"NX": NX, b"XX": XX, b"GT": GT, b"LT": LT, b"CH": CH, b"INCR": INCR}
_ENDS: Final = {b"MIN": True, b"MAX": False}
_ORDERS: Final = {b"BYSCORE": SCORE, b"BYLEX": LEX}
_RANGE_OPTIONS: Final = {b"WITHSCORES": 0, b"LIMIT": 2, b"REV": 0, b"BYSCORE": 0, b"BYLEX": 0}


def _add(flags: int, words: Words, _: int) -> Plan:
    start = 1
    while start < len(words) and (flag := _FLAGS.get(words[start].upper())):
        flags |= flag
        start += 1
    if start == len(words) or (len(words) - start) % 2:
        raise Wrong(SYNTAX)
    if flags & NX and flags & XX:
        raise Wrong("ERR XX and NX options at the same time are not compatible")
    if (flags & (NX | GT | LT)).bit_count() > 1:
        raise Wrong("ERR GT, LT, and/or NX options at the same time are not compatible")
    if flags & INCR and len(words) - start > 2:
        raise Wrong("ERR INCR option supports a single increment-element pair")
    pairs: list[object] = []
    for at in range(start, len(words), 2):
        pairs += words[at + 1], double(words[at])
    return one(sorted_sets.add, words[0], flags, *pairs)


def _bound(by: int, word: bytes, *, upper: bool) -> int | bytes | None:
    if by == RANK:
        return number(word)
    after = word.startswith(b"(") != upper
    if by == SCORE:
        return score_bound(
            double(word.removeprefix(b"("), "ERR min or max is not a float", lenient=True), after
        )
    if word.startswith((b"(", b"[")):
        return word[1:] + b"\0" * after
    return choice(word, {b"-": b"", b"+": None}, "ERR min or max not valid string range item")


def _between(function: AnyFunction, by: int) -> Command:
    def plan(words: Words, _: int) -> Plan:
        return one(
            function, words[0], by, _bound(by, words[1], upper=False), _bound(by, words[2], upper=True)
        )

    return Command(plan, 3, 3, not function.read_only)


def _range(by: int | None, reverse: bool | None, words: Words, _: int, *, stores: bool = False) -> Plan:
    """ZRANGE and its older forms, whose names fix `by` and `reverse`."""
    key, low, high, *options = words
    with_scores, offset, count = False, 0, -1
    for option, arguments in keywords(options, _RANGE_OPTIONS):
        if option == b"WITHSCORES" and not stores:
            with_scores = True
        elif option == b"LIMIT":
            offset, count = map(number, arguments)
        elif option == b"REV" and reverse is None:
            reverse = True
        elif option in _ORDERS and by is None:
            by = _ORDERS[option]
        else:
            raise Wrong(SYNTAX)
    by = RANK if by is None else by
    if by == RANK and count != -1:
        raise Wrong(f"{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if by == LEX and with_scores:
        raise Wrong(f"{SYNTAX}, WITHSCORES not supported in combination with BYLEX")
    if reverse and by != RANK:
        low, high = high, low
    selection = by, _bound(by, low, upper=False), _bound(by, high, upper=True), bool(reverse), offset, count
    return one(
        sorted_sets.get_range, key, *selection, shape=Pairs if with_scores or stores else elements.names
    )


def _store_range(words: Words, now: int) -> Procedure:
    read = _range(None, None, words[1:], now, stores=True)

    async def run(tx: Transaction) -> Reply:
        found = await read.run(tx)
        return await storing.store_scored(tx, words[0], found) if isinstance(found, Pairs) else found

    return Procedure(words[:2], run)


def _pop(lowest: bool, words: Words, _: int) -> Plan:
    if len(words) > 2:
        raise Wrong(SYNTAX)
    if len(words) == 1:
        return one(sorted_sets.pop, words[0], lowest, 1, shape=lambda found: first(found) or [])
    return one(sorted_sets.pop, words[0], lowest, at_least(0, words[1]), shape=Pairs)


COMMANDS: Final = {
    b"ZADD": Command(partial(_add, 0), 3, None, True),
    b"ZINCRBY": Command(partial(_add, INCR), 3, 3, True),
    b"ZREM": plain(sorted_sets.remove, 2, None),
    b"ZCARD": plain(sorted_sets.length, 1, 1),
    b"ZSCORE": plain(sorted_sets.scores, 2, 2, first),
    b"ZMSCORE": plain(sorted_sets.scores, 2, None),
    b"ZRANK": Command(lambda words, _: one(sorted_sets.rank, words[0], words[1], False), 2, 2, False),
    b"ZREVRANK": Command(lambda words, _: one(sorted_sets.rank, words[0], words[1], True), 2, 2, False),
    b"ZCOUNT": _between(sorted_sets.count_range, SCORE),
    b"ZLEXCOUNT": _between(sorted_sets.count_range, LEX),
    b"ZREMRANGEBYRANK": _between(sorted_sets.remove_range, RANK),
    b"ZREMRANGEBYSCORE": _between(sorted_sets.remove_range, SCORE),
    b"ZREMRANGEBYLEX": _between(sorted_sets.remove_range, LEX),
    b"ZRANGE": Command(partial(_range, None, None), 3, None, False),
    b"ZREVRANGE": Command(partial(_range, RANK, True), 3, None, False),
    b"ZRANGEBYSCORE": Command(partial(_range, SCORE, False), 3, None, False),
    b"ZREVRANGEBYSCORE": Command(partial(_range, SCORE, True), 3, None, False),
    b"ZRANGEBYLEX": Command(partial(_range, LEX, False), 3, None, False),
    b"ZREVRANGEBYLEX": Command(partial(_range, LEX, True), 3, None, False),
    b"ZRANGESTORE": Command(_store_range, 4, None, True, last_key=2),
    b"ZPOPMIN": Command(partial(_pop, True), 1, None, True),
    b"ZPOPMAX": Command(partial(_pop, False), 1, None, True),
    b"BZPOPMIN": pops.blocking_pop(sorted_sets.pop, "zset", True, list),
    b"BZPOPMAX": pops.blocking_pop(sorted_sets.pop, "zset", False, list),
    b"ZMPOP": pops.multi_pop(sorted_sets.pop, "zset", _ENDS, blocks=False),
    b"BZMPOP": pops.multi_pop(sorted_sets.pop, "zset", _ENDS, blocks=True),
    b"ZRANDMEMBER": elements.random_command(sorted_sets.sample, b"WITHSCORES"),
    b"ZSCAN": elements.scan_command(
        sorted_sets.scan, SORTED_SET, lambda pair: [pair[0], float_text(pair[1])]
    ),
}
