"""Lists: elements are fields named by consecutive 8-byte positions, and the value is the head's position.

Reads stay between head and tail, so they never step over the rows of popped elements.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from multiraft.kv.types.reading import collect, rows
from multiraft.kv.types.tags import LIST, typed
from multiraft.ranges import Item, Refused

NO_SUCH_KEY: Final = Refused("ERR no such key")
_FIRST_HEAD: Final = 1 << 63
_PAGE_MAX: Final = 256


def span(first: int, last: int, size: int) -> tuple[int, int]:
    """Turn inclusive indexes, which count from the end if negative, into `0 <= start <= stop <= size`."""
    start = max(first + size if first < 0 else first, 0)
    stop = min((last + size if last < 0 else last) + 1, size)
    return (start, stop) if start < stop else (0, 0)


def _head(item: Item) -> int:
    return int.from_bytes(item.value) if item.value else _FIRST_HEAD


def _read(item: Item, start: int, stop: int) -> Iterable[bytes]:
    if start == stop:
        return []
    first, count = _head(item) + start, stop - start
    if count == 1:
        return [item.fields.get(first.to_bytes(8)) or b""]
    return (value for _, value in rows(item.fields, first.to_bytes(8), (first + count).to_bytes(8), count))


def _splice(item: Item, start: int, stop: int, elements: Sequence[bytes] = ()) -> None:
    """Replace a slice of the list, and move the shorter side to keep the positions consecutive."""
    fields, head = item.fields, _head(item)
    size, shrink = len(fields), stop - start - len(elements)
    if shrink == size:
        item.delete()
        return
    if start < size - stop:
        first, moved = head + shrink, [*collect(_read(item, 0, start)), *elements]
        freed = range(head, first)
        item.value = first.to_bytes(8)
    else:
        first, moved = head + start, [*elements, *collect(_read(item, stop, size))]
        freed = range(head + size - shrink, head + size)
    for position in freed:
        fields.delete(position.to_bytes(8))
    for position, element in enumerate(moved, first):
        fields.put(position.to_bytes(8), element)


def _matches(item: Item, element: bytes, backwards: bool = False, within: int = 0) -> Iterator[int]:
    """Yield the indexes of `element` among the first or last `within` elements (0: all)."""
    indexes = range(len(item.fields))[:: -1 if backwards else 1][: within or None]
    size = 4
    while page := indexes[:size]:
        start = min(page[0], page[-1])
        found = [*_read(item, start, start + len(page))]
        yield from [at for at in page if found[at - start] == element]
        indexes, size = indexes[size:], min(size * 4, _PAGE_MAX)


@typed(LIST, "list.push")
def push(item: Item, left: bool, create: bool, *elements: bytes) -> int:
    """Add elements one after another at one end, and return the length."""
    if item.value is None:
        if not create:
            return 0
        item.tag = LIST
    fields, head = item.fields, _head(item)
    size = len(fields)
    for element in elements:
        head -= left
        fields.put((head if left else head + size).to_bytes(8), element)
        size += 1
    item.value = head.to_bytes(8)
    return size


@typed(LIST, "list.pop", frees_space=True)
def pop(item: Item, left: bool, count: int) -> list[bytes] | None:
    if not (size := len(item.fields)):
        return None
    start, stop = (0, min(count, size)) if left else (max(size - count, 0), size)
    if elements := collect(_read(item, start, stop), popping=True):
        _splice(item, start, stop)
    return elements if left else elements[::-1]


@typed(LIST, "list.rotate")
def rotate(item: Item, from_left: bool, to_left: bool) -> bytes | Refused | None:
    element = get(item, 0 if from_left else -1)
    if isinstance(element, bytes):
        push(item, to_left, True, element)  # before the pop, which could empty the list and lose its expiry
        pop(item, from_left, 1)
    return element


@typed(LIST, "list.length", read_only=True)
def length(item: Item) -> int:
    return len(item.fields)


@typed(LIST, "list.get", read_only=True)
def get(item: Item, index: int) -> bytes | None:
    return next(iter(_read(item, *span(index, index, len(item.fields)))), None)


@typed(LIST, "list.range", read_only=True)
def get_range(item: Item, first: int, last: int) -> list[bytes]:
    return collect(_read(item, *span(first, last, len(item.fields))))


@typed(LIST, "list.replace")
def replace(item: Item, index: int, element: bytes) -> Refused | None:
    if not (size := len(item.fields)):
        return NO_SUCH_KEY
    if not -size <= index < size:
        return Refused("ERR index out of range")
    item.fields.put((_head(item) + index % size).to_bytes(8), element)
    return None


@typed(LIST, "list.trim", frees_space=True)
def trim(item: Item, first: int, last: int) -> None:
    size = len(item.fields)
    start, stop = span(first, last, size)
    if stop < size:
        _splice(item, stop, size)
    if start:
        _splice(item, 0, start)


@typed(LIST, "list.insert")
def insert(item: Item, after: bool, pivot: bytes, element: bytes) -> int:
    """Return the new length; 0 if the list is missing, and -1 if the pivot is."""
    if (at := next(_matches(item, pivot), None)) is None:
        return -1 if item.fields else 0
    _splice(item, at + after, at + after, [element])
    return len(item.fields)


@typed(LIST, "list.remove", frees_space=True)
def remove(item: Item, count: int, element: bytes) -> int:
    """Remove `count` occurrences from the head, `-count` from the tail, or all with 0."""
    found = [*islice(_matches(item, element, count < 0), min(abs(count), len(item.fields)) or None)]
    if found:
        start, stop = min(found), max(found) + 1
        _splice(item, start, stop, collect(each for each in _read(item, start, stop) if each != element))
    return len(found)


@typed(LIST, "list.find", read_only=True)
def find(item: Item, element: bytes, rank: int, count: int, within: int) -> list[int]:
    """Return the indexes of `count` occurrences (0: all), starting with number `rank` from either end."""
    return [*islice(islice(_matches(item, element, rank < 0, within), abs(rank) - 1, None), count or None)]
