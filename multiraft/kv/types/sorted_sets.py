"""Sorted sets: one field from each member to its score, in checksum order, and an entry in the score index.

A selection is `by, low, high`. By RANK, the bounds are inclusive indexes. By SCORE or LEX they are a
half-open span of bytes: of entries (see `score_bound`), or of members, where None is above all members.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from math import isnan
from struct import Struct
from typing import Any, Final

from multiraft.kv.types import hashed
from multiraft.kv.types.lists import span
from multiraft.kv.types.reading import collect
from multiraft.kv.types.score_index import END, ScoreIndex
from multiraft.kv.types.tags import SORTED_SET, typed
from multiraft.ranges import Item, Refused

RANK, SCORE, LEX = range(3)
NX, XX, GT, LT, CH, INCR = (1 << bit for bit in range(6))

Scored = tuple[bytes, float]

_MEMBER: Final = b"m"
_DOUBLE: Final = Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1


def score_bound(score: float, after: bool = False) -> bytes:
    """Encode a score in 8 bytes that sort like the number; `after` sorts behind all entries with it."""
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0))  # the addition turns -0.0 into 0.0
    return ((bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)) + after).to_bytes(8)


def _score(encoded: bytes) -> float:
    bits = int.from_bytes(encoded)
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(8))[0]
    return score


def _name(member: bytes) -> bytes:
    return _MEMBER + hashed.stored_name(member)


def _scored(entries: Iterable[bytes]) -> list[Scored]:
    return [(entry[8:], _score(entry[:8])) for entry in entries]


def _select(
    item: Item, by: int, low: Any, high: Any, reverse: bool = False, offset: int = 0, count: int = -1
) -> Iterator[bytes]:
    """Yield the selected entries. `offset` and `count` (negative: all) do not apply to ranks."""
    index, size = ScoreIndex(item), len(item.fields) // 2
    if by == RANK:
        start, stop = span(low, high, size)
        if start <= size - stop:
            return islice(index.scan(reverse=reverse, expected=stop), start, stop)
        from_other_end = index.scan(reverse=not reverse, expected=size - start)
        return reversed(collect(islice(from_other_end, size - stop, size - start)))
    if not 0 <= offset < size:
        return iter(())
    stop = size if count < 0 else min(offset + count, size)
    if by == LEX:
        if low is None:
            return iter(())
        lowest, highest = (edge[:8] for edge in index.edges())
        if lowest != highest:  # with different scores, the members are not in order
            entries = index.scan(reverse=reverse)
            within = (each for each in entries if low <= each[8:] and (high is None or each[8:] < high))
            return islice(within, offset, stop)
        low, high = lowest + low, END if high is None else lowest + high
    return islice(index.scan(low, high, reverse=reverse, expected=stop), offset, stop)


def _remove(item: Item, entries: list[bytes]) -> int:
    fields = item.fields
    if 0 < len(entries) == len(fields) // 2:
        item.delete()
    elif entries:
        index = ScoreIndex(item)
        for entry in entries:
            fields.delete(_name(entry[8:]))
            index.remove(entry)
        index.save()
    return len(entries)


@typed(SORTED_SET, "zset.add")
def add(item: Item, flags: int, *pairs: Any) -> float | Refused | None:
    """ZADD, with alternating members and scores. INCR takes one pair, and returns its score or None."""
    fields, index, result = item.fields, None, None
    counted = 0
    for at in range(0, len(pairs), 2):
        member, score = pairs[at : at + 2]
        name = _name(member)
        old = fields.get(name)
        if flags & (XX if old is None else NX):
            continue
        if old is not None and flags & INCR and isnan(score := score + _score(old)):
            return Refused("ERR resulting score is not a number (NaN)")
        new = score_bound(score)
        if old is not None and ((flags & GT and new <= old) or (flags & LT and new >= old)):
            continue
        result = score
        if new != old:
            index = index or ScoreIndex(item)
            if old is not None:
                index.remove(old + member)
            index.add(new + member)
            counted += fields.put(name, new) or flags & CH > 0
    if index:
        item.tag = SORTED_SET
        index.save()
    return result if flags & INCR else counted


@typed(SORTED_SET, "zset.remove", frees_space=True)
def remove(item: Item, *members: bytes) -> int:
    found = {member: item.fields.get(_name(member)) for member in members}
    return _remove(item, [score + member for member, score in found.items() if score is not None])


@typed(SORTED_SET, "zset.remove_range", frees_space=True)
def remove_range(item: Item, by: int, low: Any, high: Any) -> int:
    return _remove(item, [*_select(item, by, low, high)])


@typed(SORTED_SET, "zset.pop", frees_space=True)
def pop(item: Item, lowest: bool, count: int) -> list[Scored]:
    entries = collect(islice(ScoreIndex(item).scan(reverse=not lowest, expected=count), count), popping=True)
    _remove(item, entries)
    return _scored(entries)


@typed(SORTED_SET, "zset.length", read_only=True)
def length(item: Item) -> int:
    return len(item.fields) // 2


@typed(SORTED_SET, "zset.scores", read_only=True)
def scores(item: Item, *members: bytes) -> list[float | None]:
    found = (item.fields.get(_name(member)) for member in members)
    return [None if score is None else _score(score) for score in found]


@typed(SORTED_SET, "zset.range", read_only=True)
def get_range(item: Item, *selection: Any) -> list[Scored]:
    return _scored(collect(_select(item, *selection)))


@typed(SORTED_SET, "zset.count", read_only=True)
def count_range(item: Item, by: int, low: Any, high: Any) -> int:
    if by == SCORE and item.fields:
        first, last = ScoreIndex(item).edges()
        if low <= first and last < high:
            return len(item.fields) // 2
    return sum(1 for _ in _select(item, by, low, high))


@typed(SORTED_SET, "zset.rank", read_only=True)
def rank(item: Item, member: bytes, reverse: bool) -> int | None:
    """Count from both ends at once, so that the cost is the distance to the nearer one."""
    if (score := item.fields.get(_name(member))) is None:
        return None
    index, entry = ScoreIndex(item), score + member
    ends = zip(
        index.scan(reverse=reverse, expected=16), index.scan(reverse=not reverse, expected=16), strict=True
    )
    steps, found = next(each for each in enumerate(ends) if entry in each[1])
    return steps if found[0] == entry else len(item.fields) // 2 - 1 - steps


@typed(SORTED_SET, "zset.sample", read_only=True)
def sample(item: Item, count: int, seed: int) -> list[Scored] | Refused:
    found = hashed.sample(item, count, seed, _MEMBER)
    return found if isinstance(found, Refused) else [(member, _score(score)) for member, score in found]


@typed(SORTED_SET, "zset.scan", read_only=True)
def scan(item: Item, cursor: int, count: int) -> tuple[int, list[Scored]]:
    if not cursor and len(item.fields) // 2 <= count:
        return 0, _scored(ScoreIndex(item).scan())
    cursor, found = hashed.scan(item, cursor, count, _MEMBER)
    return cursor, [(member, _score(score)) for member, score in found]
