"""Sets: members fill slots 0 to n-1, with one field from member to slot and one from slot to member.

The last member moves into a freed slot. So a random member is one lookup, all are equally likely, and no read
steps over deleted rows.
"""

from __future__ import annotations

from typing import Final

from multiraft.kv.types import sampling
from multiraft.kv.types.reading import collect, rows
from multiraft.kv.types.tags import SET, typed
from multiraft.ranges import Fields, Item, Refused

_MEMBER: Final = b"m"


def _slot(number: int) -> bytes:
    return b"i" + number.to_bytes(5)


def _at(fields: Fields, number: int) -> bytes:
    return fields.get(_slot(number)) or b""


def _read(fields: Fields, start: int, stop: int, *, popping: bool = False) -> list[bytes]:
    found = rows(fields, _slot(start), _slot(stop), stop - start)
    return collect((member for _, member in found), popping=popping)


def _remove(item: Item, member: bytes) -> bool:
    fields = item.fields
    if (slot := fields.get(_MEMBER + member)) is None:
        return False
    if not (last := len(fields) // 2 - 1):
        item.delete()
        return True
    if slot != _slot(last):
        moved = _at(fields, last)
        fields.put(slot, moved)
        fields.put(_MEMBER + moved, slot)
    fields.delete(_slot(last))
    return fields.delete(_MEMBER + member)


@typed(SET, "set.add")
def add(item: Item, *members: bytes) -> int:
    fields = item.fields
    before = size = len(fields) // 2
    if not size:
        item.tag = SET
    for member in members:
        if fields.get(_MEMBER + member) is None:
            slot = _slot(size)
            fields.put(_MEMBER + member, slot)
            fields.put(slot, member)
            size += 1
    return size - before


@typed(SET, "set.remove", frees_space=True)
def remove(item: Item, *members: bytes) -> int:
    return sum([_remove(item, member) for member in members])


@typed(SET, "set.pop", frees_space=True)
def pop(item: Item, count: int, seed: int) -> list[bytes]:
    size = len(item.fields) // 2
    if count >= size:
        if popped := _read(item.fields, 0, size, popping=True):
            item.delete()
        return popped
    popped = collect((_at(item.fields, at) for at in sampling.distinct(size, count, seed)), popping=True)
    for member in popped:
        _remove(item, member)
    return popped


@typed(SET, "set.length", read_only=True)
def length(item: Item) -> int:
    return len(item.fields) // 2


@typed(SET, "set.contains", read_only=True)
def contains(item: Item, *members: bytes) -> list[int]:
    return [int(item.fields.get(_MEMBER + member) is not None) for member in members]


@typed(SET, "set.all", read_only=True)
def get_all(item: Item) -> list[bytes]:
    return _read(item.fields, 0, len(item.fields) // 2)


@typed(SET, "set.sample", read_only=True)
def sample(item: Item, count: int, seed: int) -> list[sampling.Pair] | Refused:
    item._expect(-count)
    return sampling.sample(lambda at: (_at(item.fields, at), b""), len(item.fields) // 2, count, seed)


@typed(SET, "set.scan", read_only=True)
def scan(item: Item, cursor: int, count: int) -> tuple[int, list[bytes]]:
    """Read the slots downwards: members only move down, so none can move into the part already read."""
    size = len(item.fields) // 2
    stop = min(cursor or size, size)
    start = max(stop - count, 0)
    return start, _read(item.fields, start, stop)
