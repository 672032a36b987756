"""SORT and SORT_RO. ALPHA compares bytes, as Redis does in the C locale."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Final

import attrs

from multiraft.kv.redis.budget import reserve_fields
from multiraft.kv.redis.commands import elements, storing
from multiraft.kv.redis.commands.plan import STRINGS_AT_ONCE, Call, Command, Procedure, Transaction
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import Words, Wrong, double, keywords, number
from multiraft.kv.types import hashes, keys, lists, reading, sets, sorted_sets, strings
from multiraft.kv.types.sorted_sets import RANK
from multiraft.kv.types.tags import LIST, SET, SORTED_SET, WRONG_TYPE
from multiraft.ranges import KEY_BYTES_MAX, Refused, TransactionTooLarge

_OPTIONS: Final = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1}
_GETS_MAX: Final = 1_000_000
_NOT_NUMERIC: Final = "ERR One or more scores can't be converted into double"


async def _look_up(
    tx: Transaction, pattern: bytes, values: Words, take: Callable[[Mapping[bytes, bytes | None]], None]
) -> None:
    """Give `take` the string or hash field that `pattern` names for each value, in one or more pieces."""
    if pattern == b"#":
        take(dict(zip(values, values, strict=True)))
        return
    before, star, after = pattern.partition(b"*")
    suffix, _, field = after.partition(b"->")

    async def read(some: Words) -> dict[bytes, bytes | None]:
        calls: dict[bytes, Call] = {}
        for value in some if star else ():
            key = before + value + (suffix if field else after)
            if 0 < len(key) <= KEY_BYTES_MAX:
                calls[value] = (hashes.get_field, key, field) if field else (strings.get, key)
        found = zip(calls, await tx.preview_many([*calls.values()]), strict=True)
        return dict.fromkeys(some) | {value: each for value, each in found if isinstance(each, bytes)}

    with suppress(TransactionTooLarge):  # most fit one read
        take(await read(values))
        return
    distinct, at, count = [*dict.fromkeys(values)], 0, STRINGS_AT_ONCE
    while at < len(distinct):
        try:
            piece = await read(distinct[at : at + count])
        except TransactionTooLarge:
            if count == STRINGS_AT_ONCE:
                raise
            count = STRINGS_AT_ONCE
            continue
        take(piece)
        at += count
        if sum(len(each or b"") for each in piece.values()) < reading.BYTES_MAX // 16:
            count *= 2


async def _column(tx: Transaction, pattern: bytes, values: Words) -> list[bytes | None]:
    """What one GET returns. Raises: Wrong."""
    found, size = dict[bytes, bytes | None](), 0

    def take(piece: Mapping[bytes, bytes | None]) -> None:
        nonlocal size
        if (size := size + sum(len(each or b"") for each in piece.values())) > reading.BYTES_MAX:
            raise Wrong(reading.TOO_LARGE.reason)
        found.update(piece)

    await _look_up(tx, pattern, values, take)
    return [found[value] for value in values]


@attrs.define
class _Sort:
    key: bytes
    by: bytes = b"#"
    unsorted: bool = False
    alpha: bool = False
    descending: bool = False
    offset: int = 0
    count: int = -1
    patterns: list[bytes] = attrs.Factory(list)
    target: Words = ()

    async def run(self, tx: Transaction) -> Reply:
        tag, fields = await tx.preview(keys.describe, self.key)
        reserve_fields(fields)
        if tag == SET:
            values = await tx.preview(sets.get_all, self.key)
        elif tag == SORTED_SET:
            values = await tx.preview(sorted_sets.get_range, self.key, RANK, 0, -1)
        elif tag in (LIST, None):
            values = await tx.preview(lists.get_range, self.key, 0, -1)
        else:
            return WRONG_TYPE
        if isinstance(values, Refused):
            return values
        if tag in (SET, SORTED_SET):
            values = sorted(values) if tag == SET else elements.names(values)
        try:
            values = (await self._ordered(tx, values))[max(self.offset, 0) :]
        except Wrong as wrong:
            return Refused(str(wrong))
        if self.count >= 0:
            values = values[: self.count]
        if len(values) * len(self.patterns) > _GETS_MAX:
            return Refused(f"ERR SORT with GET returns at most {_GETS_MAX} values; use LIMIT")
        columns, size = [], 0
        for pattern in self.patterns or [b"#"]:
            try:
                columns.append(await _column(tx, pattern, values))
            except Wrong:
                return reading.TOO_LARGE
            if (size := size + sum(len(each or b"") for each in columns[-1])) > reading.BYTES_MAX:
                return reading.TOO_LARGE
        found = [each for row in zip(*columns, strict=True) for each in row]
        if not self.target:
            return found
        return await storing.store_values(
            tx, self.target[0], [each or b"" for each in found], lists.push, False, True
        )

    async def _ordered(self, tx: Transaction, values: list[bytes]) -> list[bytes]:
        if self.unsorted:
            return values[::-1] if self.descending else values
        ranks: dict[bytes, tuple[float, bytes]] = {}
        wanted = len(values) if self.count < 0 else max(self.offset, 0) + self.count

        def rank(value: bytes, weight: bytes | None) -> tuple[float, bytes]:
            if self.alpha:
                return weight is not None, weight or b""
            text = (weight or b"").partition(b"\0")[0] or b"0"
            return double(text.lstrip(), _NOT_NUMERIC), value

        def take(weights: Mapping[bytes, bytes | None]) -> None:
            nonlocal ranks
            if len(ranks) > 2 * wanted:  # the others cannot get within LIMIT any more
                ranks = dict(sorted(ranks.items(), key=itemgetter(1), reverse=self.descending)[:wanted])
            ranks.update((value, rank(value, weight)) for value, weight in weights.items())

        await _look_up(tx, self.by, values, take)
        return sorted(filter(ranks.__contains__, values), key=ranks.__getitem__, reverse=self.descending)


def _plan(arities: Mapping[bytes, int], words: Words, _: int) -> Procedure:
    sort = _Sort(words[0])
    for option, arguments in keywords(words[1:], arities):
        if option == b"ALPHA":
            sort.alpha = True
        elif option == b"LIMIT":
            sort.offset, sort.count = map(number, arguments)
        elif option == b"BY":
            sort.by = arguments[0]
            sort.unsorted |= b"*" not in sort.by
        elif option == b"GET":
            sort.patterns += arguments
        elif option == b"STORE":
            sort.target = arguments
        else:
            sort.descending = option == b"DESC"
    return Procedure([sort.key, *sort.target], sort.run)


COMMANDS: Final = {
    b"SORT": Command(partial(_plan, _OPTIONS | {b"STORE": 1}), 1, None, True),
    b"SORT_RO": Command(partial(_plan, _OPTIONS), 1, None, False),
}
