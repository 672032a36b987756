"""SORT and SORT_RO. ALPHA compares bytes, as Redis does in the C locale."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import attrs

from multiraft.kv.redis.budget import reserve_fields
from multiraft.kv.redis.commands import elements, storing
from multiraft.kv.redis.commands.plan import Call, Command, Procedure, Transaction
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import Words, Wrong, double, keywords, number
from multiraft.kv.types import hashes, keys, lists, reading, sets, sorted_sets, strings
from multiraft.kv.types.sorted_sets import RANK
from multiraft.kv.types.tags import LIST, SET, SORTED_SET, WRONG_TYPE
from multiraft.ranges import KEY_BYTES_MAX, Refused

_OPTIONS: Final = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1}
_GETS_MAX: Final = 1_000_000
_NOT_NUMERIC: Final = "ERR One or more scores can't be converted into double"


async def _look_up(tx: Transaction, pattern: bytes, values: Words) -> Sequence[bytes | None]:
    """Read the string or hash field that `pattern` names for each value."""
    if pattern == b"#":
        return values
    before, star, after = pattern.partition(b"*")
    suffix, _, field = after.partition(b"->")
    calls: dict[bytes, Call] = {}
    for value in values if star else ():
        key = before + value + (suffix if field else after)
        if 0 < len(key) <= KEY_BYTES_MAX:
            calls[value] = (hashes.get_field, key, field) if field else (strings.get, key)
    found = dict(zip(calls, await tx.preview_many([*calls.values()]), strict=True))
    return [each if isinstance(each, bytes) else None for each in map(found.get, values)]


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
            columns.append(await _look_up(tx, pattern, values))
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
        weights = dict(zip(values, await _look_up(tx, self.by, values), strict=True))

        def order(value: bytes) -> tuple[float, bytes]:
            weight = weights[value]
            if self.alpha:
                return weight is not None, weight or b""
            text = (weight or b"").partition(b"\0")[0] or b"0"
            return double(text.lstrip(), _NOT_NUMERIC), value

        return sorted(values, key=order, reverse=self.descending)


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
