"""Where the rows of a group are: in one space, or in several since it took in other groups.

No row is written again when groups divide or unite. Both halves of a group that divides keep their keys in
its space, so a row there may be another group's. A group that takes in another one gets its spaces too, each
for the keys that were there. In tables in the order of keys a group reads its pieces one after the other. In
the other tables it reads all of its spaces at once, and passes over rows of other groups. A member that gets
its group's state anew has it in a space of its own.

Which keys of a shared space are a group's is written with its rows, and deleting goes by that alone. After a
start the engine names the keys of an earlier entry, until it has replayed the log: a half that went by those
would delete the rows of the other one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from heapq import merge
from itertools import chain
from typing import Final, TypeVar

import attrs
import cbor2

from multiraft.ranges.state.rows import KEY_AT, NUMBER, SHARED, SHARED_UNSAID, SUM_BYTES, Row, Space, after
from multiraft.ranges.state.shares import Iterate, by_anchor, ranges_in_order
from multiraft.types import KeyRange

T = TypeVar("T")

NOWHERE: Final = Space.of((1 << 64) - 2)
"""Of groups without a row."""


SORTED_MAX: Final = 100_000
"""Keys whose sums are put in order in memory, some 20 MB."""


@attrs.frozen
class Parts:
    """The spaces of one group, in the order of its keys."""

    spaces: tuple[Space, ...] = (NOWHERE,)
    starts: tuple[bytes, ...] = ()
    """The first key in each of them but the first."""
    shared: bool = False
    """Other groups may have keys there."""
    keys: KeyRange | None = None
    """The group's, as far as the engine has said."""
    own: KeyRange | None = None
    """The group's in shared spaces, as of the rows. None: they are not shared, or nobody wrote it down."""

    @classmethod
    def decode(cls, row: bytes) -> Parts:
        """What `encode` made."""
        first = Space.of(NUMBER.unpack_from(row)[0])
        mark, more = row[NUMBER.size : NUMBER.size + 1], row[NUMBER.size + 1 :]
        flat, own = cbor2.loads(more) if more else [], None
        if mark not in (b"", SHARED_UNSAID):
            flat, own = flat[2:], KeyRange(*flat[:2])
        return cls((first, *map(Space.of, flat[1::2])), tuple(flat[::2]), bool(mark), own=own)

    def encode(self) -> bytes:
        """Without `keys`."""
        if not self.shared:
            return self.spaces[0].start
        assert self.own is not None, "whoever shares spaces says which keys are the group's"
        numbers = [space.number for space in self.spaces]
        flat = [each for pair in zip(self.starts, numbers[1:], strict=True) for each in pair]
        return self.spaces[0].start + SHARED + cbor2.dumps([self.own.start, self.own.end, *flat])

    def having(self, keys: KeyRange | None) -> Parts:
        """The same, of a group whose rows are those of these keys."""
        return attrs.evolve(self, keys=keys, own=keys)

    def of(self, key: bytes) -> Space:
        """Where that key is."""
        return self.spaces[bisect_right(self.starts, key)]

    def pieces(self) -> list[tuple[Space, KeyRange | None]]:
        """Each space, and which keys there are the group's; None: all."""
        if not self.shared or self.keys is None:
            return [(space, None) for space in self.spaces]
        starts, ends = (self.keys.start, *self.starts), (*self.starts, self.keys.end)
        ranges = map(KeyRange, starts, ends)
        return [*zip(self.spaces, ranges, strict=True)]

    # --- dividing and uniting ---------------------------------------------------------------------

    def cut(self, at: bytes) -> tuple[Parts, Parts]:
        """What is below a key, and what is at and above it."""
        place, below = bisect_right(self.starts, at), bisect_left(self.starts, at) + 1
        return (
            Parts(self.spaces[:below], self.starts[: below - 1], shared=True),
            Parts(self.spaces[place:], self.starts[place:], shared=True),
        )

    def joined(self, at: bytes, right: Parts) -> Parts:
        """These, and from `at` on those of another group."""
        again = self.spaces[-1].number == right.spaces[0].number  # they were one before
        return Parts(
            (*self.spaces, *right.spaces[again:]),
            (*self.starts, *(() if again else (at,)), *right.starts),
            shared=True,
        )

    # --- reading ----------------------------------------------------------------------------------

    def by_key(
        self, iterate: Callable[[bytes, bytes], Iterator[T]], start: bytes, end: bytes | None
    ) -> Iterator[T]:
        """Rows of the "k" table from one key to another."""
        found = []
        for space, keys in self.pieces():
            first, last = start, end
            if keys is not None:
                first = max(start, keys.start)
                last = keys.end if end is None or (keys.end is not None and keys.end < end) else end
            if last is None or first < last:
                found.append(
                    iterate(space.keys + first, after(space.keys) if last is None else space.keys + last)
                )
        return found[0] if len(found) == 1 else chain.from_iterable(found)

    def by_sum(self, iterate: Iterate, start: int) -> Iterator[Row]:
        """Rows of the "h" table, from a sum on."""
        first = start.to_bytes(SUM_BYTES, "big")
        tables = [iterate(space.order + first, after(space.order)) for space in self._different()]
        return self._merged(tables, KEY_AT + SUM_BYTES)

    def by_anchor(self, iterate: Iterate) -> Iterator[Row]:
        """Rows of the "y" table, as of the call."""
        return chain.from_iterable(
            [iterate(*by_anchor(space, keys or KeyRange())) for space, keys in self.pieces()]
        )

    def by_moment(self, iterate: Iterate, start: int, end: int = (1 << 64) - 1) -> Iterator[Row]:
        """Rows of the "x" table, from a moment on."""
        return self._merged(self._moments(iterate, start, end), KEY_AT + NUMBER.size)

    def expiries(self, iterate: Iterate, start: int, end: int) -> Iterator[tuple[int, bytes] | None]:
        """Moments and keys of the "x" table, and None for each row of another group."""
        at = KEY_AT + NUMBER.size
        for row, _ in merge(*self._moments(iterate, start, end), key=_place):
            yield (NUMBER.unpack_from(row, KEY_AT)[0], row[at:]) if self.has(row, row[at:]) else None

    def _moments(self, iterate: Iterate, start: int, end: int) -> list[Iterator[Row]]:
        first, last = NUMBER.pack(start), NUMBER.pack(end)
        return [iterate(space.moments + first, space.moments + last) for space in self._different()]

    def sample(self, iterate: Iterate, start: int = 0) -> Iterator[tuple[bytes, bytes | None]]:
        """Sums and keys in the order of sums; None: that one is another group's. Those are not stepped over:
        in a large space that may take long."""
        tables = [
            iterate(space.order + start.to_bytes(SUM_BYTES), after(space.order))
            for space in self._different()
        ]
        rows, at = (tables[0] if len(tables) == 1 else merge(*tables, key=_place)), KEY_AT + SUM_BYTES
        return ((row[KEY_AT:at], row[at:] if self.has(row, row[at:]) else None) for row, _ in rows)

    def has(self, row: bytes, key: bytes) -> bool:
        """Whether a row of that key, in one of these spaces, is the group's."""
        if not self.shared or self.keys is None:
            return True
        return key in self.keys and row.startswith(self.of(key).start)

    def tables(self) -> list[tuple[bytes, bytes]]:
        """The bounds of its rows in the tables "f", "g" and "k", in the order of one space's."""
        pieces = [ranges_in_order(space, keys or KeyRange()) for space, keys in self.pieces()]
        return [*chain.from_iterable(zip(*pieces, strict=True))]

    def all(self, iterate: Iterate) -> Iterator[Row]:
        """All rows, in the order of one space's: as they are at the call. For hosts of protocol 7."""
        if not self.shared:
            (space,) = self.spaces
            return iterate(space.start, space.end)
        pieces = [ranges_in_order(space, keys or KeyRange()) for space, keys in self.pieces()]
        fields, gone, values = (
            chain.from_iterable([iterate(*each) for each in table]) for table in zip(*pieces, strict=True)
        )
        return chain(fields, gone, self._sums(iterate), values, self.by_moment(iterate, 0))

    def _sums(self, iterate: Iterate) -> Iterator[Row]:
        """The rows of the "h" table. Those of few keys are made anew: their space may have many more."""
        keys, table = self.by_key(iterate, b"\0", None), self.by_sum(iterate, 0)  # the claim has no such row

        def rows() -> Iterator[Row]:
            made = []
            for row, _ in keys:
                key = row[KEY_AT:]
                made.append(self.of(key).order_row(key))
                if len(made) > SORTED_MAX:
                    yield from table
                    return
            made.sort(key=lambda row: row[NUMBER.size :])
            for row in made:
                yield row, b""

        return rows()

    def _different(self) -> list[Space]:
        return [*{space.number: space for space in self.spaces}.values()]

    def _merged(self, tables: list[Iterator[Row]], at: int) -> Iterator[Row]:
        """The group's rows of several spaces, in one order. `at`: where the key begins in them."""
        if self.shared and (keys := self.keys) is not None:
            tables = [(row for row in rows if row[0][at:] in keys) for rows in tables]
        if len(tables) == 1:
            return tables[0]
        return (row for row in merge(*tables, key=_place) if row[0].startswith(self.of(row[0][at:]).start))


def _place(row: Row) -> bytes:
    """In any space."""
    return row[0][NUMBER.size :]
