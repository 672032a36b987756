"""Which group a key belongs to. Pure: no files, no network, no state machine.

Keys are bytes and compared as bytes. N groups need N - 1 boundaries, ascending: group 0 holds
what sorts before the first, group i what is at or above boundary i - 1 and below boundary i.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from urllib.parse import quote

import attrs
import cbor2

from multiraft.counts import count
from multiraft.errors import ConfigError
from multiraft.types import GroupId, KeyRange

FIRST_GROUP: GroupId = 1
GROUPS_MAX = 1 << 16
"""That a store may begin with. Later they divide without a limit."""


def as_tuple(values: Iterable[bytes]) -> tuple[bytes, ...]:
    return tuple(values)


def _checked_boundaries(
    _: object, attribute: attrs.Attribute[tuple[bytes, ...]], value: tuple[bytes, ...]
) -> None:
    if any(not isinstance(each, bytes) or not each for each in value):
        raise ConfigError(attribute.name, "each boundary must be a key, which has at least one byte")
    for lower, upper in pairwise(value):
        if lower >= upper:
            raise ConfigError(
                attribute.name,
                f"{quote(upper, safe='')!r} comes after {quote(lower, safe='')!r} and does not sort after it",
            )


@attrs.frozen
class Part:
    """A piece of a key range that lies in one group: `start` and what follows, below `end`."""

    group: GroupId
    start: bytes
    end: bytes | None
    """None: to the end of the group."""


@attrs.frozen
class Ranges:
    """The partition of all keys over the groups 1 to N.

    Attributes:
        boundaries: N - 1 keys, ascending. Empty: one group holds everything.

    Raises:
        ConfigError: The boundaries are not ascending, or one is empty.
    """

    boundaries: tuple[bytes, ...] = attrs.field(default=(), converter=as_tuple, validator=_checked_boundaries)
    ids: tuple[GroupId, ...] = ()
    """The groups in the order of their keys. Empty: 1 to N, as a cluster begins with."""

    @classmethod
    def of(cls, groups: Mapping[GroupId, KeyRange]) -> Ranges | None:
        """The partition that these groups make; None: no group with the first keys is known.

        Of groups that begin at the same key the last one counts. The other is old news, and costs a detour.
        """
        order = sorted({keys.start: group for group, keys in groups.items()}.items())
        if not order or order[0][0]:
            return None
        ids = tuple(group for _, group in order)
        begun = ids == tuple(range(FIRST_GROUP, FIRST_GROUP + len(ids)))
        return cls((start for start, _ in order[1:]), () if begun else ids)

    @classmethod
    def whole(cls, groups: Mapping[GroupId, KeyRange | None]) -> Ranges | None:
        """The same, if these groups have all keys there are; else None.

        Two may have the same ones: a host that starts may have a new group, and not know yet that the old one
        has divided.
        """
        known = {group: keys for group, keys in groups.items() if keys is not None}
        reached: bytes | None = b""
        for keys in sorted(known.values(), key=lambda each: each.start):
            if reached is not None and keys.start > reached:
                return None
            if reached is not None:
                reached = None if keys.end is None else max(reached, keys.end)
        return cls.of(known) if reached is None and len(known) == len(groups) else None

    @classmethod
    def even(cls, groups: int) -> Ranges:
        """Divide the space of all byte strings evenly.

        Fits keys that are hashes or random bytes. Keys of a narrower alphabet, ASCII text for
        one, fall into few of the groups; take `sampled` for those.
        """
        _check_groups(groups)
        points = ((i << 32) // groups for i in range(1, groups))
        return cls(point.to_bytes(4, "big").rstrip(b"\0") for point in points)

    @classmethod
    def sampled(cls, keys: Iterable[bytes], groups: int) -> Ranges:
        """Choose boundaries under which the distinct `keys` spread evenly, to within one key.

        Raises:
            ConfigError: There are fewer distinct keys than groups.
        """
        _check_groups(groups)
        distinct = sorted({key for key in keys if key})
        if len(distinct) < groups:
            found = count(len(distinct), "distinct key")
            raise ConfigError("sample", f"{found} cannot be divided over {count(groups, 'group')}")
        return cls(distinct[len(distinct) * i // groups] for i in range(1, groups))

    @property
    def groups(self) -> Sequence[GroupId]:
        return self.ids or range(FIRST_GROUP, FIRST_GROUP + len(self.boundaries) + 1)

    def group_of(self, key: bytes) -> GroupId:
        place = bisect_right(self.boundaries, key)
        return self.ids[place] if self.ids else FIRST_GROUP + place

    def around(self, key: bytes) -> KeyRange:
        """All keys of the group that has this one."""
        place = bisect_right(self.boundaries, key)
        start = self.boundaries[place - 1] if place else b""
        return KeyRange(start, self.boundaries[place] if place < len(self.boundaries) else None)

    def has(self, group: GroupId, keys: KeyRange) -> bool:
        """Whether the group has exactly these keys."""
        return self.group_of(keys.start) == group and self.around(keys.start) == keys

    def parts(self, start: bytes = b"", end: bytes | None = None) -> Iterator[Part]:
        """The range from `start`, included, to `end`, excluded, group by group in key order."""
        place, groups = bisect_right(self.boundaries, start), self.groups
        while end is None or start < end:
            upper = self.boundaries[place] if place < len(self.boundaries) else None
            if upper is None or (end is not None and end <= upper):
                yield Part(groups[place], start, end)
                return
            yield Part(groups[place], start, upper)
            start, place = upper, place + 1

    def spans(self) -> dict[GroupId, KeyRange]:
        """The keys of each group."""
        return {group: KeyRange(start, end) for group, start, end in self.rows()}

    def rows(self) -> Iterator[tuple[GroupId, bytes, bytes | None]]:
        """Each group with its first key, and the first one behind it, in the order of the keys."""
        return zip(self.groups, (b"", *self.boundaries), (*self.boundaries, None), strict=True)

    def fingerprint(self) -> bytes:
        """What two hosts compare to know that they divide the keys in the same way."""
        return hashlib.sha256(cbor2.dumps([1, FIRST_GROUP, list(self.boundaries)])).digest()


def _check_groups(groups: int) -> None:
    if not 1 <= groups <= GROUPS_MAX:
        raise ConfigError("groups", f"{groups} is not between 1 and {GROUPS_MAX}")
