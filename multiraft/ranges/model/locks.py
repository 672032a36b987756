"""Locks, and which requests conflict. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Generic, Protocol, TypeVar

import attrs

from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.spans import Span, lower, within
from multiraft.types import KeyRange


@attrs.define
class Footprint:
    """The keys and spans that a request uses, and whether it needs each one exclusively."""

    points: dict[bytes, bool] = attrs.Factory(dict)
    spans: list[tuple[bytes, bytes | None, bool]] = attrs.Factory(list)

    def __bool__(self) -> bool:
        return bool(self.points or self.spans)

    def __contains__(self, key: bytes) -> bool:
        return key in self.points or any(within(key, start, end) for start, end, _ in self.spans)

    def hull(self) -> Span:
        """The smallest span that covers it."""
        if not self.spans:
            return min(self.points), max(self.points) + b"\0"
        spans = [(start, end) for start, end, _ in self.spans]
        if self.points:
            spans.append((min(self.points), max(self.points) + b"\0"))
        ends = [end for _, end in spans if end is not None]
        return min(start for start, _ in spans), max(ends) if len(ends) == len(spans) else None

    def is_in(self, keys: KeyRange) -> bool:
        for key in self.points:
            if key not in keys:
                return False
        return not self.spans or all(
            start in keys and lower(end, keys.end) == end for start, end, _ in self.spans
        )

    def cut(self, keys: KeyRange) -> Footprint:
        """The part of it that is in `keys`."""
        spans = [(max(start, keys.start), lower(end, keys.end), mode) for start, end, mode in self.spans]
        return Footprint(
            {key: mode for key, mode in self.points.items() if key in keys},
            [(start, end, mode) for start, end, mode in spans if end is None or start < end],
        )

    def conflicts_with_span(self, start: bytes, end: bytes | None, exclusive: bool) -> bool:
        return any(
            (mode or exclusive) and within(key, start, end) for key, mode in self.points.items()
        ) or any(
            (mode or exclusive) and within(max(first, start), start, lower(last, end))
            for first, last, mode in self.spans
        )


class HasFootprint(Protocol):
    footprint: Footprint


T = TypeVar("T", bound=HasFootprint)


class ConflictIndex(Generic[T]):
    """Locks or waiting requests, indexed by key. Iteration is in the order of insertion."""

    __slots__ = ("_all", "_by_key", "_spanning")

    def __init__(self) -> None:
        self._all: dict[T, None] = {}
        self._by_key: dict[bytes, dict[T, bool]] = {}
        self._spanning: dict[T, None] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[T]:
        return iter(self._all)

    def add(self, member: T) -> None:
        self._all[member] = None
        for key, exclusive in member.footprint.points.items():
            self._by_key.setdefault(key, {})[member] = exclusive
        if member.footprint.spans:
            self._spanning[member] = None

    def remove(self, member: T) -> None:
        del self._all[member]
        self._spanning.pop(member, None)
        for key in member.footprint.points:
            del self._by_key[key][member]
            if not self._by_key[key]:
                del self._by_key[key]

    def covers(self, key: bytes) -> bool:
        return key in self._by_key or (
            bool(self._spanning) and any(key in each.footprint for each in self._spanning)
        )

    def conflicts(self, wanted: Footprint) -> list[T]:
        """The members that share a key with `wanted`, where at least one side is exclusive."""
        found: dict[T, None] = {}
        for key, exclusive in wanted.points.items():
            if key in self._by_key:
                found |= {each: None for each, mode in self._by_key[key].items() if mode or exclusive}
        for each in self._spanning:
            if any(wanted.conflicts_with_span(*span) for span in each.footprint.spans):
                found[each] = None
        for span in wanted.spans:
            found |= {each: None for each in self._all if each.footprint.conflicts_with_span(*span)}
        return [*found]


@attrs.define(eq=False)
class Lock:
    """What one Prepare left in a range. An attempt can have several."""

    id: bytes
    anchor: bytes
    """The key whose range has the commit record, if there is one."""
    coordinator: str
    age: bytes
    """The id of the transaction's first attempt."""
    mark: int
    """An intent supersedes the same attempt's intents for that key with a lower mark."""
    footprint: Footprint
    intents: Sequence[Effect]
    chunk: Sequence[Any] = ()
    """A position in the request and some of its bytes (staging.py), or nothing."""
    slot: int = 0

    def encode(self) -> list[object]:
        # Pairs instead of maps, which the compiled encoder leaves to cbor2.
        points, spans = [*self.footprint.points.items()], self.footprint.spans
        intents = [[*each[:-1], [*each.fields.items()]] for each in self.intents]
        return [
            self.id,
            self.anchor,
            self.coordinator,
            self.age,
            self.mark,
            points,
            spans,
            intents,
            *self.chunk,
        ]

    @classmethod
    def decode(cls, row: Sequence[Any], slot: int) -> Lock:
        id_, anchor, coordinator, age, mark, points, spans, intents, *chunk = row
        footprint = Footprint(dict(points), [*map(tuple, spans)])
        effects = [Effect._make([*each[:-1], dict(each[-1])]) for each in intents]
        return cls(id_, anchor, coordinator, age, mark, footprint, effects, chunk, slot)

    def cut(self, keys: KeyRange) -> Lock:
        intents = [each for each in self.intents if each.key in keys]
        return attrs.evolve(self, footprint=self.footprint.cut(keys), intents=intents)
