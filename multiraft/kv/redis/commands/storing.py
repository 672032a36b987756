"""Writes of a computed result, divided into calls that each fit a proposal."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, TypeVar

import trio

from multiraft.kv.redis.budget import reserve_work
from multiraft.kv.redis.commands.plan import AnyFunction, Transaction
from multiraft.kv.redis.words import Words
from multiraft.kv.types import keys, sorted_sets
from multiraft.kv.types.sorted_sets import Scored
from multiraft.ranges import Item, Refused, UnknownFunction

T = TypeVar("T")

_CALL_BYTES: Final = 128 << 10
_ELEMENT_BYTES: Final = 16
"""Allowance for an element's score and encoding."""
_FEW_FIELDS: Final = 5000
_MANY_FIELDS_BYTES: Final = 64 << 20
"""Reserved by a command that writes more fields. It lets only one of them run at a time."""
_WRITTEN_BYTES_MAX: Final = 8 << 20
_TOO_LARGE: Final = Refused("ERR a key that takes more than 8 MiB cannot be copied or renamed")


def chunks(values: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    chunk: list[T] = []
    total = 0
    for value in values:
        size = size_of(value) + _ELEMENT_BYTES
        if chunk and total + size > _CALL_BYTES:
            yield chunk
            chunk, total = [], 0
        chunk.append(value)
        total += size
    if chunk:
        yield chunk


async def read_item(tx: Transaction, key: bytes) -> Any:
    """Return the arguments of `store_item`; None if the key is missing, `Refused` if it is too large."""
    dump = await tx.preview(keys.dump_if_small, key, _FEW_FIELDS, _CALL_BYTES)
    if dump is not False:
        return dump
    reserve_work(_MANY_FIELDS_BYTES)
    rows: list[Words] = []
    size = 0
    while size <= _WRITTEN_BYTES_MAX:
        try:
            *head, page = await tx.preview(keys.dump_page, key, rows[-1][0] + b"\0" if rows else b"")
        except UnknownFunction:  # during a rolling upgrade
            return await tx.preview(keys.dump, key)
        if not page:
            return *head, rows
        rows += page
        size += sum([max(len(name) + len(value) - _ELEMENT_BYTES, 8) for name, value in page])
    return _TOO_LARGE


async def _replace(tx: Transaction, key: bytes, count: int, calls: Iterable[Sequence[Any]]) -> None:
    """Delete a key, and rebuild it with `count` elements by calls of `(function, *args)`."""
    if count <= _FEW_FIELDS:
        tx.call(keys.delete, key)
        for function, *args in calls:
            tx.call(function, key, *args)
        return
    # As one effect, because the size of calls would include each element's encoding and position.
    reserve_work(_MANY_FIELDS_BYTES)
    await tx.preview(keys.delete, key)
    copy = tx._copy(Item(key))
    for function, *args in calls:
        copy.preview(function, 0, *args)
        await trio.lowlevel.checkpoint()


async def store_item(
    tx: Transaction, key: bytes, tag: int, expires_ms: int, value: bytes, rows: Sequence[Words]
) -> None:
    calls = chain(
        ((keys.load, tag, value[at : at + _CALL_BYTES], []) for at in range(0, len(value) or 1, _CALL_BYTES)),
        ((keys.load, tag, b"", chunk) for chunk in chunks(rows, lambda row: len(row[0]) + len(row[1]))),
        # Last: if the item expired between two pieces, the rest would create a broken one.
        [(keys.expire, expires_ms, "")] if expires_ms else [],
    )
    await _replace(tx, key, len(rows), calls)


async def store_values(tx: Transaction, key: bytes, values: Words, add: AnyFunction, *options: object) -> int:
    """Replace a key with a list or a set."""
    await _replace(tx, key, len(values), ((add, *options, *chunk) for chunk in chunks(values, len)))
    return len(values)


async def store_scored(tx: Transaction, key: bytes, pairs: Sequence[Scored]) -> int:
    parts = chunks(pairs, lambda pair: len(pair[0]))
    await _replace(tx, key, len(pairs), ((sorted_sets.add, 0, *chain.from_iterable(part)) for part in parts))
    return len(pairs)
