"""Expiry as transactions meet it (model/timing.py).

An item does not expire while it is locked, because the lock's holder has seen it and may still commit. Its
expiry is like a write that waits for the lock, and all other requests for the item wait behind that.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from heapq import nsmallest
from itertools import islice
from typing import Final

from multiraft.ranges.machine.keyspace import PURGE_KEYS, Keyspace
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.limits import KEYS_MAX, TIME_MAX
from multiraft.ranges.model.locks import Footprint, Lock
from multiraft.ranges.model.spans import EVERYTHING, Span, within
from multiraft.ranges.model.timing import Timing
from multiraft.ranges.state.rows import Head
from multiraft.span_map import SpanMap

SORTED_MAX: Final = KEYS_MAX + 1
"""Items that `_due` puts in order at a time. Its callers seldom need more."""

Due = tuple[int, bytes]
"""An item's expiry and key."""


def _heads(keys: Keyspace, spans: Iterable[Span]) -> Iterator[tuple[bytes, Head]]:
    """Each item of these spans once, although they may overlap."""
    covered = SpanMap(False, ((start, end, True) for start, end in spans))
    for start, end, is_covered in covered.pieces():
        if is_covered:
            yield from keys.heads(start, end)


def _due(
    keys: Keyspace, spans: Sequence[Span], first: int, last: int, wanted: Callable[[int, bytes], bool]
) -> Iterator[Due]:
    """The wanted items of some spans that expire from `first` to `last`, in that order.

    The expiry index can have any number of other ranges' rows. For each of those this also reads one item
    of the spans, and if the items end first, they give the rest of the answer. So the cost is bounded by the
    range's own keys, and the answer is the same on every replica.
    """

    def from_items() -> Iterator[Due | None]:
        for key, head in _heads(keys, spans):
            is_due = max(first, 1) <= head.expires <= last and wanted(head.expires, key)
            yield (head.expires, key) if is_due else None

    items, found, reached = from_items(), list[Due](), (0, b"")
    for indexed in keys.parts.expiries(keys.rows.iterate, first, last + 1):
        if indexed is not None:
            reached = indexed
            if any(within(indexed[1], *span) for span in spans) and wanted(*indexed):
                yield indexed
        elif not (read := [*islice(items, 1)]):
            break
        elif read[0] is not None:
            insort(found, read[0])
            del found[SORTED_MAX:]
    else:
        return
    yield from (each for each in found if each > reached)
    while len(found) == SORTED_MAX:
        reached = max(reached, found[-1])
        found = nsmallest(SORTED_MAX, filter(reached.__lt__, filter(None, from_items())))
        yield from found


def _spans(footprint: Footprint) -> list[Span]:
    return [(start, end) for start, end, _ in footprint.spans]


def purge(keys: Keyspace, footprint: Footprint | None = None) -> bool:
    """Delete some expired items of a footprint's spans, or of all keys. Returns whether none is left."""
    spans = [EVERYTHING] if footprint is None else _spans(footprint)
    found = [*islice(_due(keys, spans, 0, keys.time, lambda _, key: not keys.is_locked(key)), PURGE_KEYS)]
    for _, key in found:
        keys.delete(key)
    return len(found) < PURGE_KEYS


def _overdue(keys: Keyspace, footprint: Footprint, time: int) -> Iterator[tuple[int, bytes]]:
    """The locked items of a footprint that would have expired by `time`."""
    for key in footprint.points:
        if keys.is_locked(key) and (head := keys.head(key)) is not None and 0 < head.expires <= time:
            yield head.expires, key
    if footprint.spans:
        yield from _due(
            keys,
            _spans(footprint),
            0,
            time,
            lambda _, key: key not in footprint.points and keys.is_locked(key),
        )


def delaying_expiry(
    keys: Keyspace,
    footprint: Footprint,
    now: int,
    is_own: Callable[[Lock], bool],
    timing: Timing | None = None,
) -> list[Lock]:
    """The locks that a request has to wait for because they keep its items from expiring."""
    if not (keys.switched and keys.mixed) or keys.pending is None or keys.pending.locks is None:
        return []
    found: dict[Lock, None] = {}
    for expires, key in _overdue(keys, footprint, max(keys.time, now)):
        holders = keys.pending.locks.conflicts(Footprint({key: True}))
        others = [lock for lock in holders if not is_own(lock)]
        if len(others) == len(holders) or (timing is not None and timing.held and expires <= timing.time):
            found |= dict.fromkeys(others)
    return [*found]


def expire_held(keys: Keyspace, footprint: Footprint, time: int) -> bool:
    """Delete some items that only the request's own locks keep. Returns whether none is left."""
    found = [*islice(_overdue(keys, footprint, min(time, keys.time)), PURGE_KEYS)]
    for _, key in found:
        keys.delete(key)
    return len(found) < PURGE_KEYS


def next_expiry(keys: Keyspace, footprint: Footprint) -> int:
    """No item that the footprint has now expires earlier."""
    earliest = TIME_MAX
    if not keys.mixed:
        return earliest
    for key in footprint.points:
        if (head := keys.head(key)) is not None and head.expires and not keys.has_expired(key, head.expires):
            earliest = min(earliest, head.expires)
    for start, end, _ in footprint.spans:
        index = keys.parts.expiries(keys.rows.iterate, 0, earliest + 1)
        earliest = _next_in_span(keys, (start, end), earliest, index)
    return earliest


def _next_in_span(keys: Keyspace, span: Span, latest: int, index: Iterator[Due | None]) -> int:
    """Either the span or the expiry index gives the answer, so the shorter one ends the search."""
    earliest, has_foreign = latest, False
    for steps, (indexed, (key, head)) in enumerate(zip(index, keys.heads(*span), strict=False)):
        has_foreign |= indexed is None
        if steps >= KEYS_MAX and has_foreign:  # where it gives up must not depend on other ranges' rows
            return _next_in_span(keys, span, latest, _due(keys, [EVERYTHING], 0, latest, lambda *_: True))
        if head.expires and not keys.has_expired(key, head.expires):
            earliest = min(earliest, head.expires)
        if indexed is not None:
            expires, key = indexed
            gives_up = steps >= KEYS_MAX and expires > keys.time
            if gives_up or (within(key, *span) and not keys.has_expired(key, expires)):
                return min(earliest, expires)
    return earliest


def shows_expired(pinned: Keyspace, time: int, span: Span) -> bool:
    """Whether a span has an item that is due by `time`, but is kept by the range's time or by a lock."""
    first = 0 if pinned._pinned_locks else pinned.time + 1
    return first <= time and any(
        _due(pinned, [span], first, time, lambda expires, key: not pinned.has_expired(key, expires))
    )


def is_outdated(keys: Keyspace, items: Iterable[Item], timing: Timing, range_time: int) -> bool:
    """Whether functions could tell that it is later than `timing.time`. Replicas can differ in this."""
    if timing.held or range_time <= timing.time:
        return False
    mark = keys.mark_at(timing.time)
    return any(
        item._time_used and item._version > mark
        if item._version
        else (item._expired_ms or keys.last_expired) > timing.time
        for item in items
    )


def report(keys: Keyspace, items: Collection[Item], timing: Timing, checked: Footprint) -> list[bool]:
    """Whether a read has used its time, and whether that time is outdated for its items or spans."""
    outdated = is_outdated(keys, items, timing, keys.time)
    if checked.spans and keys.mixed and not timing.held and keys.time > timing.time:
        since = timing.time + 1
        heads = filter(None, map(keys.head, checked.points))
        outdated |= any(since <= head.expires <= keys.time for head in heads)
        outdated |= any(_due(keys, _spans(checked), since, keys.time, lambda *_: True))
        outdated |= keys.last_expired > timing.time and any(
            keys.expired is None or keys.expired.may_have(start, end, timing.time)
            for start, end, _ in checked.spans
        )
    return [any(item._time_used for item in items), outdated]
