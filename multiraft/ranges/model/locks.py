"""Locks, and which requests conflict. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.spans import Span, lower, within
from multiraft.types import KeyRange


class Footprint:
    """The keys and spans that a request uses, and whether it needs each one exclusively."""

    __slots__ = ("points", "spans")

    def __init__(
        self,
        points: dict[bytes, bool] | None = None,
        spans: list[tuple[bytes, bytes | None, bool]] | None = None,
    ) -> None:
        self.points, self.spans = {} if points is None else points, spans or []

    def __bool__(self) -> bool:
        return bool(self.points or self.spans)

    def __contains__(self, key: bytes) -> bool:
        return key in self.points or (
            bool(self.spans) and any(within(key, start, end) for start, end, _ in self.spans)
        )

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


class ConflictIndex:
    """Locks or waiting requests, indexed by their `footprint`. Iteration is in the order of insertion."""

    __slots__ = ("_all", "_by_key", "_spanning")

    def __init__(self) -> None:
        self._all: dict[Any, None] = {}
        self._by_key: dict[bytes, dict[Any, bool]] = {}
        self._spanning: dict[Any, None] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._all)

    def add(self, member: Any) -> None:
        self._all[member] = None
        footprint = member.footprint
        for key, exclusive in footprint.points.items():
            self._by_key.setdefault(key, {})[member] = exclusive
        if footprint.spans:
            self._spanning[member] = None

    def remove(self, member: Any) -> None:
        del self._all[member]
        self._spanning.pop(member, None)
        for key in member.footprint.points:
            del self._by_key[key][member]
            if not self._by_key[key]:
                del self._by_key[key]

    def covers(self, key: bytes) -> bool:
        for each in self._spanning:
            if key in each.footprint:
                return True
        return key in self._by_key

    def covers_any(self, keys: Sequence[bytes]) -> bool:
        for key in keys:  # noqa: SIM110 - a generator would keep it from being compiled
            if self.covers(key):
                return True
        return False

    def conflicts(self, wanted: Footprint) -> list[Any]:
        """The members that share a key with `wanted`, where at least one side is exclusive."""
        found: dict[Any, None] = {}
        for key, exclusive in wanted.points.items():
            if key in self._by_key:
                found |= {each: None for each, mode in self._by_key[key].items() if mode or exclusive}
        for each in self._spanning:
            if any(wanted.conflicts_with_span(*span) for span in each.footprint.spans):
                found[each] = None
        for span in wanted.spans:
            found |= {each: None for each in self._all if each.footprint.conflicts_with_span(*span)}
        return [*found]


class Lock:
    """What one Prepare left in a range. An attempt can have several.

    Attributes:
        anchor: The key whose range has the commit record, if there is one.
        age: The id of the transaction's first attempt.
        mark: An intent supersedes the same attempt's intents for that key with a lower mark.
        chunk: A position in the request and some of its bytes (staging.py), or nothing.
    """

    def __init__(
        self,
        id_: bytes,
        anchor: bytes,
        coordinator: str,
        age: bytes,
        mark: int,
        footprint: Footprint,
        intents: Sequence[Effect],
        chunk: Sequence[Any] = (),
        slot: int = 0,
    ) -> None:
        self.id, self.anchor, self.coordinator, self.age, self.mark = id_, anchor, coordinator, age, mark
        self.footprint, self.intents, self.chunk, self.slot = footprint, intents, chunk, slot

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
        return self.holding(self.footprint.cut(keys), intents)

    def holding(self, footprint: Footprint, intents: Sequence[Effect]) -> Lock:
        return Lock(
            self.id,
            self.anchor,
            self.coordinator,
            self.age,
            self.mark,
            footprint,
            intents,
            self.chunk,
            self.slot,
        )
