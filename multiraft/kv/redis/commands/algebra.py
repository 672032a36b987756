"""Unions, intersections and differences of sets and sorted sets, computed on the client's host.

Members of a plain set have the score 1.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from itertools import islice
from math import isnan
from typing import Final

import attrs

from multiraft.kv.redis.budget import reserve_fields
from multiraft.kv.redis.commands import elements, storing
from multiraft.kv.redis.commands.plan import Command, Procedure, Transaction
from multiraft.kv.redis.commands.reply import Pairs, Reply
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, at_least, choice, double, keywords, number
from multiraft.kv.types import keys, reading, sets, sorted_sets
from multiraft.kv.types.sorted_sets import RANK
from multiraft.kv.types.tags import SET, SORTED_SET, WRONG_TYPE
from multiraft.ranges import Refused

Scores = dict[bytes, float]
Aggregate = Callable[[float, float], float]


def _or_zero(score: float) -> float:
    return 0.0 if isnan(score) else score


_AGGREGATES: Final[dict[bytes, Aggregate]] = {b"SUM": lambda a, b: _or_zero(a + b), b"MIN": min, b"MAX": max}


async def _read(
    tx: Transaction, key: bytes, tag: int | None, size: int, among: Scores | None = None
) -> Scores | Refused:
    """Read an input; only its members `among` those given, if that is cheaper."""
    if not size:
        return {}
    if among is None or size < 4 * len(among):
        if tag == SET:
            found = await tx.preview(sets.get_all, key)
            return found if isinstance(found, Refused) else dict.fromkeys(found, 1.0)
        found = await tx.preview(sorted_sets.get_range, key, RANK, 0, -1)
        return found if isinstance(found, Refused) else dict(found)
    scores: Scores = {}
    for chunk in storing.chunks(among, len):
        found = await tx.preview(sets.contains if tag == SET else sorted_sets.scores, key, *chunk)
        absent = 0 if tag == SET else None
        scores |= {member: score for member, score in zip(chunk, found, strict=True) if score != absent}
    return scores


@attrs.define
class _Query:
    operation: str
    variant: str
    """The end of the command's name: "STORE", "CARD" or nothing."""
    scored: bool
    target: Words
    sources: Words
    weights: Sequence[float] = ()
    aggregate: Aggregate = _AGGREGATES[b"SUM"]
    with_scores: bool = False
    limit: int = 0

    def read_options(self, words: Words) -> None:
        arities = {b"LIMIT": 1} if self.variant == "CARD" else {} if self.target else {b"WITHSCORES": 0}
        if self.operation != "DIFF" and self.variant != "CARD":
            arities |= {b"WEIGHTS": len(self.sources), b"AGGREGATE": 1}
        for option, arguments in keywords(words, arities):
            if option == b"WEIGHTS":
                self.weights = [double(word, "ERR weight value is not a float") for word in arguments]
            elif option == b"AGGREGATE":
                self.aggregate = choice(arguments[0], _AGGREGATES)
            elif option == b"LIMIT":
                self.limit = at_least(0, arguments[0], "ERR LIMIT can't be negative")
            else:
                self.with_scores = True

    async def run(self, tx: Transaction) -> Reply:
        described = await tx.preview_many([(keys.describe, key) for key in self.sources])
        if any(tag not in (None, SET, SORTED_SET if self.scored else SET) for tag, _ in described):
            return WRONG_TYPE
        order = [*range(len(self.sources))]
        if self.operation != "DIFF":
            order.sort(key=lambda at: described[at][1])  # as in Redis, so that sums round the same way
        sizes = [described[at][1] for at in order]
        reserve_fields(sum(sizes) if self.operation == "UNION" else sizes[0])
        total: Scores = {}
        room = reading.BYTES_MAX
        for at in order:
            operation = "UNION" if at == order[0] else self.operation
            tag, size = described[at]
            found = await _read(tx, self.sources[at], tag, size, None if operation == "UNION" else total)
            if isinstance(found, Refused):
                return found
            known = len(total)
            total = self._combine(operation, total, found, self.weights[at] if self.weights else 1.0)
            room -= sum(map(len, islice(reversed(total), max(len(total) - known, 0))))
            if room < 0:
                return reading.TOO_LARGE
        return await self._finish(tx, total)

    def _combine(self, operation: str, total: Scores, found: Scores, weight: float) -> Scores:
        if operation == "DIFF":
            return {member: score for member, score in total.items() if member not in found}
        if operation == "INTER":
            return {
                each: self.aggregate(total[each], found[each] * weight) for each in total if each in found
            }
        for member, score in found.items():
            weighted = _or_zero(score * weight)
            total[member] = self.aggregate(total[member], weighted) if member in total else weighted
        return total

    async def _finish(self, tx: Transaction, total: Scores) -> Reply:
        if self.variant == "CARD":
            return min(len(total), self.limit or len(total))
        if not self.scored:
            members = elements.as_set([*total])
            return (
                await storing.store_values(tx, self.target[0], members, sets.add) if self.target else members
            )
        pairs = sorted(total.items(), key=operator.itemgetter(1, 0))
        if self.target:
            return await storing.store_scored(tx, self.target[0], pairs)
        return Pairs(pairs) if self.with_scores else elements.names(pairs)


def _key_count(name: str, words: Words) -> int:
    if name == "SINTERCARD":
        if (count := at_least(1, words[0], "ERR numkeys should be greater than 0")) >= len(words):
            raise Wrong("ERR Number of keys can't be greater than number of args")
    elif (count := number(words[0])) < 1:
        raise Wrong(f"ERR at least 1 input key is needed for '{name.lower()}' command")
    elif count >= len(words):
        raise Wrong(SYNTAX)
    return count


def _command(family: str, operation: str, variant: str) -> Command:
    stores, counted = int(variant == "STORE"), family == "Z" or variant == "CARD"

    def plan(words: Words, _: int) -> Procedure:
        target, rest = words[:stores], words[stores:]
        end = 1 + _key_count(family + operation + variant, rest) if counted else len(rest)
        query = _Query(operation, variant, family == "Z", target, rest[counted:end])
        query.read_options(rest[end:])
        return Procedure([*target, *query.sources], query.run)

    if counted:
        return Command(plan, 2 + stores, None, bool(stores), first_key=stores, last_key=stores, step=stores)
    return Command(plan, 1 + stores, None, bool(stores), last_key=-1)


COMMANDS: Final = {
    (family + operation + variant).encode(): _command(family, operation, variant)
    for family in "SZ"
    for operation in ("UNION", "INTER", "DIFF")
    for variant in ("", "STORE", "CARD")
    if variant != "CARD" or operation == "INTER"
}
