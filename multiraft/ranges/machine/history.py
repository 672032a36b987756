"""The changes that a range keeps for its retained spans. Replicated, and deterministic.

A change has a *position*: its entry's mark, then its number within that entry. Changes are appended to
*segments*, each in a space of its own, so trimming deletes whole spaces. A split seals the open segments and
both ranges refer to them, each for its own keys. So splits and merges rewrite no change, but they multiply
the segments. The leader then has the small ones rewritten as one (upkeep/repacking.py).

    space 0, "o" group          CBOR: the segments' spaces; then retained spans, trim points and segments
    space n, "z" position key   CBOR: value, tag, expiry, changed fields, whether older fields are gone

A snapshot has the second half of the "o" row as "z", and the changes as "z" segment "z" position key.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, groupby
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import attrs
import cbor2

from multiraft.ranges.machine.watches import Watches
from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.spans import Span, lower, within
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rows import CHANGES, KEY_AT, NUMBER, Row, Space, history_row
from multiraft.ranges.state.shares import Iterate
from multiraft.span_map import SpanMap
from multiraft.types import GroupId

if TYPE_CHECKING:
    from multiraft.ranges.state.shared import SharedState

POSITION_BYTES: Final = 12
_KEY_AT: Final = KEY_AT + POSITION_BYTES
SEGMENTS: Final = 4
"""Segments that a span fills during its retention time."""
FUTURE_MS: Final = 60_000
"""A timestamp this far ahead came from a wrong clock, and is replaced."""

Stored = tuple[int, bytes, bytes | None]
"""A change's position, key and encoding. The encoding is None if the row is another span's."""
Name = tuple[bytes, bytes | None, int]
"""A sealed segment's start, end and limit. No two segments of one key ever have the same limit."""


def position_after(mark: int) -> int:
    """Above all changes up to this mark, and not above any later one."""
    return (mark + 1) << 32


class Retention(NamedTuple):
    epoch: bytes
    """Names the call that turned history on. A cursor of another epoch has missed changes."""
    ms: int


@attrs.define
class Segment:
    """Consecutive changes of a span that has one retention.

    Attributes:
        limit: All its positions are below this.
        since_ms: A time after it was opened, or sealed. Plain puts have no time, so it is 0 until a TRIM.
    """

    space: Space
    start: bytes
    end: bytes | None
    limit: int = 0
    sealed: bool = False
    since_ms: int = 0

    @property
    def name(self) -> Name:
        return self.start, self.end, self.limit

    def overlaps(self, start: bytes, end: bytes | None) -> bool:
        return (end is None or self.start < end) and (self.end is None or start < self.end)

    def row(self, position: int) -> bytes:
        return self.space.start + CHANGES + position.to_bytes(POSITION_BYTES)


def by_space(segments: Iterable[Segment]) -> list[list[Segment]]:
    """The pieces into which splits have cut each space's segment."""
    found = defaultdict[int, list[Segment]](list)
    for each in segments:
        found[each.space.number].append(each)
    return [*found.values()]


def read_pieces(iterate: Iterate, pieces: Sequence[Segment], position: int) -> Iterator[Stored]:
    """The rows of some segments of one space from `position` on, as of this call."""
    is_own = SpanMap(False, ((each.start, each.end, True) for each in pieces)).get
    return (
        (int.from_bytes(row[KEY_AT:_KEY_AT]), row[_KEY_AT:], change if is_own(row[_KEY_AT:]) else None)
        for row, change in iterate(pieces[0].row(position), pieces[0].space.end)
    )


class History:
    """The history of one range.

    Attributes:
        trimmed: For each key, the position from which its history is complete.
        is_cut: It may have segments that are worth repacking. A local hint.
        large: Segments that have been found too large for that. A local hint.
    """

    def __init__(self, state: SharedState, group: GroupId, row: bytes | None = None) -> None:
        self._state, self._row = state, history_row(group)
        spaces, (retained, trimmed, segments) = ((), ((), (), ())) if row is None else cbor2.loads(row)
        self.retained = SpanMap[Retention | None](None, ((a, b, Retention(*c)) for a, b, c in retained))
        self.trimmed = SpanMap(0, trimmed)
        self.segments = [Segment(Space.of(n), *each) for n, each in zip(spaces, segments, strict=True)]
        self.watches = Watches()
        self._open = SpanMap[Segment | None](None)
        self._next = 0
        self._quiet: tuple[float, float] | None = None
        """No segment is due between these times. None after a change."""
        self.is_cut = len(self.segments) > 2 * SEGMENTS * len(retained)
        self.large = set[Name]()
        for each in self.segments:
            if not each.sealed:
                self._open.set(each.start, each.end, each)
                last, _ = next(state.database.iterate(each.space.start, each.space.end, reverse=True))
                each.limit = int.from_bytes(last[KEY_AT:_KEY_AT]) + 1

    def spans(self) -> list[tuple[bytes, bytes | None, Retention]]:
        return [(start, end, kept) for start, end, kept in self.retained.pieces() if kept is not None]

    def _describe(self) -> list[object]:
        segments = [attrs.astuple(each, recurse=False)[1:] for each in self.segments]
        return [self.spans(), self.trimmed.pieces(), segments]

    def save(self) -> History | None:
        """Write the "o" row. Returns None if nothing is retained: the range then needs no history."""
        self._quiet = None
        row = cbor2.dumps([[each.space.number for each in self.segments], self._describe()])
        self._state.writes[self._row] = row if self.spans() else None
        return self if self.spans() else None

    # --- changes ----------------------------------------------------------------------------------

    def _take_position(self, mark: int) -> int:
        position = max(self._next, position_after(mark - 1))
        self._next = position + 1
        return position

    def record(self, mark: int, key: bytes, value: bytes | None, effect: Effect | None = None) -> None:
        """Append a change, if its key is retained. Without an effect it replaces the whole item."""
        if self.retained.get(key) is None:
            return
        segment = self._open.get(key)
        if segment is None:
            segment = Segment(self._state.spaces.new(), *self.retained.around(key))
            self._open.set(segment.start, segment.end, segment)
            self.segments.append(segment)
            self.save()
        change: tuple[object, ...] = (value,)
        if effect is not None:
            change = (value, effect.tag, effect.expires_ms, effect.fields, effect.replaced)
        position = self._take_position(mark)
        self._state.writes[segment.row(position) + key] = cbor2.dumps(change)
        segment.limit = position + 1
        self.watches.notify(key, position)

    def read(self, start: bytes, end: bytes | None, position: int) -> Iterator[Stored]:
        """The rows from `position` on of the segments that overlap a span, as of this call."""
        found = [each for each in self.segments if each.limit > position and each.overlaps(start, end)]
        spaces = [read_pieces(self._state.iterate, pieces, position) for pieces in by_space(found)]
        return iter(merge(*spaces, key=lambda each: each[0]))

    # --- retention --------------------------------------------------------------------------------

    def retain(self, start: bytes, end: bytes | None, wanted: Retention) -> None:
        """Set how long a span's changes are kept. Keys that are retained already keep their epoch."""
        pieces = self.retained.pieces(start, end)
        if all((kept.ms if kept else 0) == wanted.ms for _, _, kept in pieces):
            return
        self._cut(start)
        if end is not None:
            self._cut(end)
        for first, last, kept in pieces:
            self.retained.set(first, last, (kept or wanted)._replace(ms=wanted.ms) if wanted.ms else None)
        if not wanted.ms:
            self._drop(lambda each: each.overlaps(start, end))
            self.trimmed.set(start, end, 0)

    def _quiet_time(self, segment: Segment) -> tuple[float, float]:
        kept = self.retained.get(segment.start)
        assert kept is not None, "segments are dropped with their retention"
        lifetime = kept.ms if segment.sealed else kept.ms // SEGMENTS
        return (segment.since_ms - FUTURE_MS, segment.since_ms + lifetime) if segment.since_ms else (0, 0)

    def is_due(self, segment: Segment, now: int) -> bool:
        """Whether a TRIM would stamp, seal or drop it."""
        after, before = self._quiet_time(segment)
        return not after < now < before

    def has_due(self, now: int) -> bool:
        if self._quiet is None:
            afters, befores = zip((-inf, inf), *map(self._quiet_time, self.segments), strict=True)
            self._quiet = max(afters), min(befores)
        return not self._quiet[0] < now < self._quiet[1]

    def trim(self, now: int, mark: int) -> None:
        """Age the segments. `mark` was the range's at the time `now`; the entry may have been delayed."""
        self._drop(lambda each: each.sealed and 0 < each.since_ms <= now and self.is_due(each, now))
        for each in self.segments:
            if not self.is_due(each, now):
                continue
            if 0 < each.since_ms <= now:
                self._seal(each)
            elif not each.sealed or each.limit <= position_after(mark):
                each.since_ms = now

    def clear(self, mark: int) -> None:
        """All items were deleted without a change for each, so every earlier cursor becomes invalid."""
        self._cut(b"")
        self._drop(lambda _: True)
        position = self._take_position(mark) + 1
        self.trimmed.update((start, end, position) for start, end, _ in self.spans())
        self.save()

    def _seal(self, segment: Segment) -> None:
        if not segment.sealed:
            self._open.set(segment.start, segment.end, None)
            segment.sealed, segment.since_ms = True, 0

    def _drop(self, is_wanted: Callable[[Segment], bool]) -> None:
        segments, self.segments = self.segments, []
        for each in segments:
            if not is_wanted(each):
                self.segments.append(each)
                continue
            self._state.abandoned.append(Parts((each.space,)))
            for start, end, position in self.trimmed.pieces(each.start, each.end):
                self.trimmed.set(start, end, max(position, each.limit))

    def _cut(self, at: bytes) -> None:
        """Seal all segments and wake all readers, and divide the segments that cross a key."""
        self.watches.notify_all(self._next)
        for each in [*self.segments]:
            self._seal(each)
            if each.start < at and each.overlaps(at, None):
                self.segments.append(attrs.evolve(each, start=at))
                self._state.spaces.changed((), (each.space,))
                each.end = at

    def is_recent(self, segment: Segment, now: int) -> bool:
        """Whether it was sealed in the present part of its retention time. Only those are joined, which
        restarts their age: otherwise frequent splits could keep a change for ever."""
        kept = self.retained.get(segment.start)
        assert kept is not None, "segments are dropped with their retention"
        period = kept.ms // SEGMENTS or 1
        return not segment.since_ms or segment.since_ms // period >= now // period

    def repack(self, now: int, mark: int, described: Sequence[Sequence[Any]]) -> None:
        """Replace segments by new ones that have only the given changes, and only their span.

        Splits may have cut the segments since the leader read them. The pieces that are here are replaced.
        """
        by_limit = defaultdict[int, list[Sequence[Any]]](list)
        for each in described:
            by_limit[each[2]].append(each)
        recent = defaultdict[Span, list[Sequence[Any]]](list)
        segments, self.segments = self.segments, []
        for old in segments:
            changes = _changes_of(old, by_limit.get(old.limit, ()))
            if changes is None:
                self.segments.append(old)
                continue
            self._state.abandoned.append(Parts((old.space,)))
            if self.is_recent(old, now):
                recent[self.retained.around(old.start)] += changes
            else:
                self._add_sealed(changes, old.limit, old.since_ms)
        for joined in recent.values():
            self._add_sealed(joined, position_after(mark), 0)

    def _add_sealed(self, changes: Sequence[Sequence[Any]], limit: int, since_ms: int) -> None:
        if changes:
            keys = [key for _, key, _ in changes]
            new = Segment(self._state.spaces.new(), min(keys), max(keys) + b"\0", limit, True, since_ms)
            self.segments.append(new)
            self._state.writes.update({new.row(position) + key: change for position, key, change in changes})

    # --- splits, merges and snapshots -------------------------------------------------------------

    def hand_over(self, start: bytes, other: History | None) -> None:
        """Give `other` the history of the keys from `start` on. None: this host drops it."""
        self._cut(start)
        self.is_cut = True
        if other is not None:
            other._cut(start)
            other.is_cut = True
            other.large |= self.large & {each.name for each in self.segments if each.start >= start}
            other.retained.update(self.retained.pieces(start))
            other.trimmed.update(self.trimmed.pieces(start))
            other.segments += [each for each in self.segments if each.start >= start]
            self.segments = [each for each in self.segments if each.start < start]
        self.retain(start, None, Retention(b"", 0))

    def snapshot(self) -> Iterator[Row]:
        """Its rows in a snapshot, as of this call."""
        table, iterate = bytes(NUMBER.size) + CHANGES, self._state.iterate
        changes = (
            (table + NUMBER.pack(number) + CHANGES + position.to_bytes(POSITION_BYTES) + key, change)
            for number, rows in enumerate([read_pieces(iterate, [each], 0) for each in self.segments])
            for position, key, change in rows
            if change is not None
        )
        return chain([(table, cbor2.dumps(self._describe()))], changes)


def _changes_of(segment: Segment, described: Sequence[Sequence[Any]]) -> list[Sequence[Any]] | None:
    """Its changes, if it is a piece of one of these segments of a REPACK."""
    for start, end, _, changes in described if segment.sealed else ():
        if start <= segment.start and lower(end, segment.end) == segment.end:
            return [each for each in changes if within(each[1], segment.start, segment.end)]
    return None


def receive_history(rows: Iterator[Row], store: Callable[[Iterator[Row]], Space]) -> bytes:
    """Have `store` put each segment of a snapshot into a new space. Returns the "o" row."""
    described, at = cbor2.loads(next(rows)[1]), len(CHANGES) + NUMBER.size
    filled = {
        number: store((row[at:], change) for row, change in some)
        for number, some in groupby(rows, lambda row: NUMBER.unpack_from(row[0], len(CHANGES))[0])
    }
    spaces = [filled.get(number) or store(iter(())) for number in range(len(described[-1]))]
    return cbor2.dumps([[space.number for space in spaces], described])
