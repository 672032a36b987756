"""Writes of a computed result, divided into calls that each fit a proposal."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, TypeVar

from multiraft.kv.redis.commands.plan import AnyFunction, Transaction
from multiraft.kv.redis.words import Words
from multiraft.kv.types import keys, sorted_sets
from multiraft.kv.types.sorted_sets import Scored

T = TypeVar("T")

_CALL_BYTES: Final = 128 << 10
_ELEMENT_BYTES: Final = 16
"""Allowance for an element's score and encoding."""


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


def store_item(
    tx: Transaction, key: bytes, tag: int, expires_ms: int, value: bytes, rows: Iterable[Words]
) -> None:
    tx.call(keys.delete, key)
    for at in range(0, len(value) or 1, _CALL_BYTES):
        tx.call(keys.load, key, tag, value[at : at + _CALL_BYTES], [])
    for chunk in chunks(rows, lambda row: len(row[0]) + len(row[1])):
        tx.call(keys.load, key, tag, b"", chunk)
    if expires_ms:  # last: if the item expired between two pieces, the rest would create a broken one
        tx.call(keys.expire, key, expires_ms, "")


def store_values(tx: Transaction, key: bytes, values: Words, add: AnyFunction, *options: object) -> int:
    """Replace a key with a list or a set."""
    tx.call(keys.delete, key)
    for chunk in chunks(values, len):
        tx.call(add, key, *options, *chunk)
    return len(values)


def store_scored(tx: Transaction, key: bytes, pairs: Sequence[Scored]) -> int:
    tx.call(keys.delete, key)
    for chunk in chunks(pairs, lambda pair: len(pair[0])):
        tx.call(sorted_sets.add, key, 0, *chain.from_iterable(chunk))
    return len(pairs)
