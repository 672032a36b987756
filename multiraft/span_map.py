"""A map from spans of keys to values."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Generic, TypeVar

V = TypeVar("V")


class SpanMap(Generic[V]):
    """Every key has a value, at first `default`. Adjacent spans with equal values are joined."""

    __slots__ = ("_starts", "_values")

    def __init__(self, default: V, pieces: Iterable[tuple[bytes, bytes | None, V]] = ()) -> None:
        self._starts, self._values = [b""], [default]
        self.update(pieces)

    def get(self, key: bytes) -> V:
        return self._values[bisect_right(self._starts, key) - 1]

    def around(self, key: bytes) -> tuple[bytes, bytes | None]:
        """The longest span around a key that has one value."""
        at = bisect_right(self._starts, key)
        return self._starts[at - 1], self._starts[at] if at < len(self._starts) else None

    def is_all(self, start: bytes, end: bytes | None, value: V) -> bool:
        """Whether all these keys have this value."""
        at = bisect_right(self._starts, start)
        is_within = at == len(self._starts) or (end is not None and end <= self._starts[at])
        return is_within and self._values[at - 1] == value

    def pieces(self, start: bytes = b"", end: bytes | None = None) -> list[tuple[bytes, bytes | None, V]]:
        """Start, end and value of the spans that together cover exactly these keys."""
        if end is not None and end <= start:
            return []
        first = bisect_right(self._starts, start)
        last = len(self._starts) if end is None else bisect_left(self._starts, end)
        inner = self._starts[first:last]
        return [*zip([start, *inner], [*inner, end], self._values[first - 1 : last], strict=True)]

    def set(self, start: bytes, end: bytes | None, value: V) -> None:
        if end is not None and end <= start:
            return
        first = bisect_left(self._starts, start)
        last = len(self._starts) if end is None else bisect_right(self._starts, end)
        edges = {} if first and self._values[first - 1] == value else {start: value}
        if end is not None and self._values[last - 1] != value:
            edges[end] = self._values[last - 1]
        self._starts[first:last], self._values[first:last] = edges, edges.values()

    def update(self, pieces: Iterable[tuple[bytes, bytes | None, V]]) -> None:
        for piece in pieces:
            self.set(*piece)
