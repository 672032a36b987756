"""Expiry as transactions meet it (model/timing.py).

An item does not expire while it is locked, because the lock's holder has seen it and may still commit. Its
expiry is like a write that waits for the lock, and all other requests for the item wait behind that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice

from multiraft.ranges.machine.keyspace import PURGE_KEYS, Keyspace
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.limits import KEYS_MAX, TIME_MAX
from multiraft.ranges.model.locks import Footprint, Lock
from multiraft.ranges.model.spans import Span, within
from multiraft.ranges.model.timing import Timing
from multiraft.ranges.state.rows import KEY_AT, NUMBER


def _index(keys: Keyspace, first: int, last: int) -> Iterator[tuple[int, bytes]]:
    for row, _ in keys.parts.by_moment(keys.rows.iterate, first, last + 1):
        yield NUMBER.unpack_from(row, KEY_AT)[0], row[KEY_AT + NUMBER.size :]


def _overdue(keys: Keyspace, footprint: Footprint, time: int) -> Iterator[tuple[int, bytes]]:
    """The locked items of a footprint that would have expired by `time`."""
    for key in footprint.points:
        if keys.is_locked(key) and (head := keys.head(key)) is not None and 0 < head.expires <= time:
            yield head.expires, key
    for expires, key in _index(keys, 0, time) if footprint.spans else ():
        if key not in footprint.points and key in footprint and keys.is_locked(key):
            yield expires, key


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
        # Either the span or the expiry index gives the answer, so the shorter one ends the search.
        both = zip(_index(keys, 0, earliest), keys.heads(start, end), strict=False)
        for steps, ((expires, indexed), (key, head)) in enumerate(both):
            if head.expires and not keys.has_expired(key, head.expires):
                earliest = min(earliest, head.expires)
            gives_up = steps >= KEYS_MAX and expires > keys.time
            if gives_up or (within(indexed, start, end) and not keys.has_expired(indexed, expires)):
                earliest = min(earliest, expires)
                break
    return earliest


def shows_expired(pinned: Keyspace, time: int, span: Span) -> bool:
    """Whether a span has an item that is due by `time`, but is kept by the range's time or by a lock."""
    first = 0 if pinned._pinned_locks else pinned.time + 1
    return first <= time and any(
        within(key, *span) and not pinned.has_expired(key, expires)
        for expires, key in _index(pinned, first, time)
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
        expired = (key for _, key in _index(keys, timing.time + 1, keys.time))
        outdated |= any(key in checked for key in expired)
        outdated |= keys.last_expired > timing.time and any(
            keys.expired is None or keys.expired.may_have(start, end, timing.time)
            for start, end, _ in checked.spans
        )
    return [any(item._time_used for item in items), outdated]
