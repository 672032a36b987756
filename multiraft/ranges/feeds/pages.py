"""Reads one page of a feed from one replica: first history, then more of the initial scan.

In that order, everything that has been scanned ends up at one position, so the cursor stays small and a long
scan does not fall behind the retention time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import cbor2

from multiraft.ranges.feeds.cursors import Cursor, Piece, Place, advanced
from multiraft.ranges.machine.history import History, Stored, position_after
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.state.rows import Head, after
from multiraft.span_map import SpanMap

PAGE_BYTES: Final = 512 << 10
"""A page ends with the change that fills this."""
ROW_BYTES: Final = 128
"""Charged for each change or field besides its size."""
SKIPPED_MAX: Final = 20_000
"""Changes of other keys that one page passes over."""
GAP_ROWS: Final = 2000
"""Rows that `first_unread` looks at. It runs on the host's thread."""
COMPACTED, NOT_RETAINED = "compacted", "not retained"


def find_problem(keys: Keyspace, pieces: Sequence[Piece]) -> tuple[str, str] | None:
    """Why this replica cannot continue a cursor. Without a barrier, it may only be lagging."""
    history = keys.history
    for start, end, place in pieces:
        for key, _, kept in [(start, end, None)] if history is None else history.retained.pieces(start, end):
            if place is not None and (kept is None or kept.epoch != place.epoch):
                return COMPACTED, f"the history of key {key!r} was turned off, or is another cluster's"
            if kept is None:
                return NOT_RETAINED, f"changes of key {key!r} are not retained; turn retention on first"
        if place is None or history is None:
            continue
        if place.position > position_after(keys.mark):
            return COMPACTED, f"the range of key {start!r} was reset to a state before the cursor"
        for key, _, trimmed in history.trimmed.pieces(start, end):
            if place.position < trimmed:
                return COMPACTED, f"changes after the cursor were trimmed or cleared, from key {key!r} on"
    return None


def _unread(history: History, pieces: Sequence[Piece]) -> Iterator[Stored]:
    """The history after a cursor, as of this call. Rows that are not for this reader have no encoding."""
    lowest = min((place.position for _, _, place in pieces if place), default=None)
    if lowest is None:
        return iter(())
    place_of = Cursor(None, pieces).get
    return (
        (position, key, change if (place := place_of(key)) and place.position <= position else None)
        for position, key, change in history.read(pieces[0][0], pieces[-1][1], lowest)
    )


def first_unread(history: History, pieces: Sequence[Piece]) -> int | None:
    """A position below which the reader has everything. None if it has all there is."""
    for count, (position, _, change) in enumerate(_unread(history, pieces)):
        if change is not None or count >= GAP_ROWS:
            return position
    return None


class PageReader:
    """Pins the replica's state when it is made. `read` can then run in a thread."""

    def __init__(self, keys: Keyspace, pieces: Sequence[Piece]) -> None:
        assert keys.history is not None
        self.present = position_after(keys.mark)
        self._keys, self._pieces = keys.pinned(), pieces
        self._rows = _unread(keys.history, pieces)
        self._epochs = SpanMap(b"", ((a, b, kept.epoch) for a, b, kept in keys.history.spans()))
        self._changes: list[tuple[bytes, bytes]] = []
        self._room = PAGE_BYTES

    def read(self) -> tuple[list[Piece], list[tuple[bytes, bytes]]]:
        """Returns the new cursor, and keys with their encoded changes."""
        reached = self._read_history()
        pieces = advanced(self._pieces, reached)
        cursor = Cursor(None, pieces)
        # The rest of a large item must not overtake that item's changes.
        for start, end, place in pieces if reached == self.present else ():
            if place is None:
                for first, last, epoch in self._epochs.pieces(start, end):
                    self._scan(cursor, first, last, Place(epoch, reached))
            elif place.field is not None:
                self._scan(cursor, start, end, place)
        return cursor.pieces(pieces[0][0], pieces[-1][1]), self._changes

    def _read_history(self) -> int:
        skipped, previous = 0, -1
        for position, key, change in self._rows:
            # Ranges that have merged can each have used a position, and a cursor cannot tell those apart.
            if (self._room <= 0 or skipped >= SKIPPED_MAX) and position != previous:
                return position
            previous = position
            if change is None:
                skipped += 1
            else:
                self._changes.append((key, change))
                self._room -= ROW_BYTES + len(key) + len(change)
        return self.present

    def _scan(self, cursor: Cursor, start: bytes, end: bytes | None, place: Place) -> None:
        for key, head in self._keys.heads(start, end):
            if self._room <= 0:
                end = key
                break
            fields, following = self._read_fields(key, head, place.field or b"")
            if fields or place.field is None:
                change = (head.value, head.tag, head.expires, fields, place.field is None)
                self._changes.append((key, cbor2.dumps(change)))
                self._room -= ROW_BYTES + len(key) + len(head.value)
            if following is not None:
                cursor.set(key, key + b"\0", place._replace(field=following))
                end = key
                break
        cursor.set(start, end, place._replace(field=None))

    def _read_fields(self, key: bytes, head: Head, start: bytes) -> tuple[dict[bytes, bytes], bytes | None]:
        """Up to a page of an item's fields, and the name of the next one."""
        fields: dict[bytes, bytes] = {}
        if head.birth:
            prefix, full = self._keys.parts.of(key).fields_of(key, head.birth), self._room - PAGE_BYTES
            for row, value in self._keys.rows.iterate(prefix + start, after(prefix)):
                name = row[len(prefix) :]
                if self._room <= full:
                    return fields, name
                fields[name] = value
                self._room -= ROW_BYTES + len(name) + len(value)
        return fields, None
