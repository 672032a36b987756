"""Spans of keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

Span = tuple[bytes, bytes | None]
"""From a key up to, but not including, another one. None: no upper bound."""
EVERYTHING: Final[Span] = (b"", None)


def within(key: bytes, start: bytes, end: bytes | None) -> bool:
    return start <= key and (end is None or key < end)


def lower(a: bytes | None, b: bytes | None) -> bytes | None:
    """The lower of two exclusive ends."""
    return b if a is None else a if b is None else min(a, b)


def overlap(a: Span, b: Span) -> bool:
    return within(a[0], *b) or within(b[0], *a)


def outside(spans: Iterable[Span], start: bytes, end: bytes | None) -> list[Span]:
    """What remains of `spans` without the keys from `start` to `end`."""
    rest: list[Span] = []
    for first, last in spans:
        if first < start:
            rest.append((first, lower(last, start)))
        if end is not None and (last is None or end < last):
            rest.append((max(first, end), last))
    return rest
