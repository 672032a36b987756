"""The part of the routing table that `create_range` and `drop_range` change. Pure.

Vacant keys are recorded, not inferred: the rows also have gaps while a split is only half reported.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from operator import attrgetter
from typing import Any, Final

import attrs

from multiraft.types import GroupId, Index, KeyRange

_START: Final = attrgetter("start")


class PackedIds(Set[GroupId]):
    """A sorted set that only grows. An id takes 8 bytes, a tenth of what it does in a `set`."""

    def __init__(self, ids: Iterable[GroupId] = ()) -> None:
        self._ids: array[int] = ids._ids[:] if isinstance(ids, PackedIds) else array("Q", sorted({*ids}))

    def __contains__(self, id_: object) -> bool:
        at = bisect_right(self._ids, id_) if isinstance(id_, int) else 0
        return at > 0 and self._ids[at - 1] == id_

    def __iter__(self) -> Iterator[GroupId]:
        return iter(self._ids)

    def __len__(self) -> int:
        return len(self._ids)

    def add(self, id_: GroupId) -> None:
        if id_ not in self:
            insort(self._ids, id_)


@attrs.define
class Allocation:
    explicit: bool = False
    """The cluster began with `ranges="explicit"`."""
    vacant: list[KeyRange] = attrs.field(factory=list)
    """Keys that no range owns, in order. No two spans touch."""
    created: set[GroupId] = attrs.field(factory=set)
    dropped: PackedIds = attrs.field(factory=PackedIds, converter=PackedIds)
    """Kept permanently, because a host with a replica may return at any time."""
    unsealed: dict[GroupId, KeyRange | None] = attrs.field(factory=dict)
    """The keys of ranges that were dropped without a seal, and so may have left unreported parts there.

    None: the drop has only been announced.
    """

    last_index: Index = 0
    """No dropped range has had a higher index in its log."""
    starts: dict[GroupId, Index] = attrs.field(factory=dict)
    """`last_index` when each range was created. Its log begins after that, so that a reader of `entries`
    cannot take an index of an earlier range for one of this."""

    def __bool__(self) -> bool:
        return self.explicit or bool(self.dropped or self.unsealed)

    def is_fixed(self, group: GroupId) -> bool:
        """Whether the range is never split or merged automatically."""
        return self.explicit or group in self.created

    def gap_at(self, key: bytes) -> KeyRange | None:
        at = bisect_right(self.vacant, key, key=_START)
        return self.vacant[at - 1] if at and key in self.vacant[at - 1] else None

    def occupy(self, keys: KeyRange) -> bool:
        """Take these keys if all of them are vacant."""
        gap = self.gap_at(keys.start)
        if gap is None or (gap.end is not None and (keys.end is None or keys.end > gap.end)):
            return False
        at = bisect_right(self.vacant, keys.start, key=_START)
        rest = [KeyRange(gap.start, keys.start), *([] if keys.end is None else [KeyRange(keys.end, gap.end)])]
        self.vacant[at - 1 : at] = [each for each in rest if each.start != each.end]
        return True

    def vacate(self, keys: KeyRange) -> None:
        first = bisect_right(self.vacant, keys.start, key=_START)
        if first and ((end := self.vacant[first - 1].end) is None or end >= keys.start):
            first -= 1
        last = len(self.vacant) if keys.end is None else bisect_right(self.vacant, keys.end, key=_START)
        joined = [keys, *self.vacant[first:last]]
        end = max((each.end for each in joined), key=lambda each: (each is None, each or b""))
        self.vacant[first:last] = [KeyRange(min(map(_START, joined)), end)]

    def copy(self) -> Allocation:
        return attrs.evolve(
            self,
            vacant=[*self.vacant],
            created={*self.created},
            unsealed={**self.unsealed},
            starts={**self.starts},
        )

    def encoded(self) -> list[Any]:
        vacant = [(each.start, each.end) for each in self.vacant]
        return [self.explicit, vacant, sorted(self.created), [*self.dropped]]

    def encoded_unsealed(self) -> dict[GroupId, Any]:
        """Apart from `encoded`, because 0.4 ignores a further field of the table but not one of that list."""
        return {id_: keys and (keys.start, keys.end) for id_, keys in self.unsealed.items()}

    @classmethod
    def decoded(
        cls, row: Sequence[Any], unsealed: Mapping[GroupId, Any] | None = None, indexes: Sequence[Any] = ()
    ) -> Allocation:
        explicit, vacant, created, dropped = row
        spans = {id_: keys and KeyRange(*keys) for id_, keys in (unsealed or {}).items()}
        return cls(explicit, [KeyRange(*each) for each in vacant], {*created}, dropped, spans, *indexes)
