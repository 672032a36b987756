"""What can still be believed of a damaged log. Reads only; repair.py acts on it.

An unreadable batch may have held records of any group: nothing in it can be trusted to say whose
they were. So the log falls into what lies before the first damage, what lies behind the last one,
and islands in between; a missing segment is damage as well.

*Behind the last damage* nothing is missing: every batch continues the one before it. A group is
**whole** if these records alone say all there is to say about it, whatever came before: its meta,
its hard state, its snapshot point, every entry from the compaction point on, and where its log
ends. The end is said by an ENTRIES, SNAPSHOT or CREATE record; RELOCATED ones and COMPACT only say
something about entries that exist. A group whose removal stands there is gone for good.

*The end of the log* has to be vouched for by a marker, as every log at rest has one. In a log that is
known to be damaged nobody can tell a torn tail, or a stop under load, from acknowledged batches that
are gone with all that spoke of them. Without a marker the end counts as damage too, and no group is whole.
So does an end before the place that the log had reached (reached.py).

*Every other group* that is named anywhere is **damaged**: it may have lost entries, its vote or its
term. It never takes part again, but may be the last replica, which an operator can force to go on alone. So
all that can be read of it is kept, with a placeholder for each entry that is missing in between. An entry
from before the damage that was not committed by then may have been replaced in it. Its newest state that can
be read is the group's as of some moment: it is noted, so that it can be saved as a snapshot file.

*A group that is named nowhere* may have been made in what is unreadable, and have voted since. So
the host as a whole is marked too (`UNKNOWN_GROUPS`).

What is intact and not understood comes from another version, and is never taken for damage.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing
from typing import Final, NamedTuple

import attrs

from multiraft.errors import CorruptRecord
from multiraft.interfaces import UNKNOWN_GROUPS, File, Files
from multiraft.storage.batch import Groups
from multiraft.storage.cache import EntryCache
from multiraft.storage.format import (
    BATCH_HEADER_BYTES,
    CREATE,
    ENTRIES,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    REMOVE,
    SNAPSHOT,
    STATE,
    SegmentHeader,
    UnknownFormat,
    unpack_entries,
)
from multiraft.storage.group import StoredGroup
from multiraft.storage.index import FIRST, LAST, OFFSET_BITS, STRIDE
from multiraft.storage.reached import Reached
from multiraft.storage.recovery import needed, segments_in
from multiraft.storage.replay import Replay, records_of
from multiraft.storage.segment import Batch, Scan, Segment, claims, headers_from, next_batch, segment_name
from multiraft.storage.shelf import Shelf

_ENDS: Final = frozenset({ENTRIES, SNAPSHOT, CREATE})
"""Kinds of records that say where a group's log ends."""


class Seen(NamedTuple):
    """Readable entries of a group in the part of the log that does not count."""

    group: int
    first: int
    last: int


@attrs.frozen
class Damage:
    """A stretch of the log that cannot be read.

    Attributes:
        segment: File name.
        offset: Byte where it begins.
        bytes: Up to the next batch that can be read; 0 for a missing segment.
        reason: What is wrong there.
        seen: Entries in it that are whole by their own checksum. There may have been more.
    """

    segment: str
    offset: int
    bytes: int
    reason: str
    seen: tuple[Seen, ...] = ()

    def __str__(self) -> str:
        return f"{self.segment}: byte {self.offset}: {self.reason}"


@attrs.frozen
class DamagedGroup:
    """A group that may have lost something.

    Attributes:
        group: Its id.
        commit: The commit index that is kept.
        kept: First and last index of the entries that are kept; None: none. More may have followed.
        dropped: First and last indexes of the entries between those two that cannot be read.
    """

    group: int
    commit: int
    kept: tuple[int, int] | None
    dropped: tuple[tuple[int, int], ...]


class Side:
    """The groups after some part of the log, alone."""

    def __init__(self, files: Files, folder: str) -> None:
        self.groups: Groups = {}
        self.shelf = Shelf(files, folder, EntryCache(0))
        self.replay = Replay(self.shelf, self.groups)
        self.ended: set[int] = set()
        """Groups whose end was said."""
        self._segment: Segment | None = None

    def batch(self, batch: Batch, header: SegmentHeader, size: int) -> None:
        """Raises: CorruptRecord for what this version cannot have written."""
        if self._segment is None or self._segment.header is not header:
            self._segment = Segment(header, size)
            self.replay.add(self._segment)
        self.replay.batch(batch, self._segment)
        for kind, group, _, _ in records_of(batch):
            if kind == REMOVE:
                self.ended.discard(group)
            elif kind in _ENDS:
                self.ended.add(group)

    def is_whole(self, group: int) -> bool:
        """Whether this part alone says everything about the group, and it was not marked before."""
        log = self.groups.get(group)
        return log is not None and group in self.ended and not log.missing() and not log.damage


class Piece(NamedTuple):
    """A batch that can be read."""

    batch: Batch
    header: SegmentHeader
    size: int
    """Of the segment's file."""


@attrs.define
class Salvage:
    """The log, sorted."""

    damages: list[Damage]
    readable: Side
    """All batches that can be read, as if there were no others."""
    suffix: Side
    whole: list[int]
    damaged: list[DamagedGroup]
    sequences: list[int]
    """Of all segment files there are, ascending."""
    states: dict[int, tuple[int, int]]
    """By group, the place and length of its last STATE record that can be read."""

    def close(self) -> None:
        self.readable.shelf.close()
        self.suffix.shelf.close()


def salvage(files: Files, folder: str, reached: Reached) -> Salvage:
    """Sort the log in `folder`. No damage: `readable` and `suffix` are both all of it.

    Memory: the groups' index twice, and one batch. Raises: CorruptRecord when something in it is
    whole, but of another version; OSError.
    """
    reader = _Reader(files, folder, reached)
    readable, suffix = Side(files, folder), Side(files, folder)
    damages: list[Damage] = []
    states: dict[int, tuple[int, int]] = {}
    for found in reader.pieces():
        if isinstance(found, Damage):
            damages.append(found)
            suffix.shelf.close()
            suffix = Side(files, folder)
            continue
        suffix.batch(*found)
        readable.batch(*found)
        _note_states(found, states)
    # What cannot be read may say that the log starts later.
    if not damages and (front := _front(reader, readable)) is not None:
        damages.append(front)
    if reader.open_end is not None and damages:
        damages.append(reader.open_end)
        suffix.shelf.close()
        suffix = Side(files, folder)
    whole = [group for group in suffix.groups if suffix.is_whole(group)]
    rest = readable.groups.keys() - set(whole) - {UNKNOWN_GROUPS} if damages else set()
    damaged = [_damaged(readable.groups[group]) for group in sorted(rest)]
    return Salvage(damages, readable, suffix, whole, damaged, reader.sequences, states)


def _front(reader: _Reader, readable: Side) -> Damage | None:
    """Damage at the very beginning: the first segments are missing, and nothing else shows it."""
    start = max(readable.replay.start, *reader.starts, 1)
    if reader.needed and reader.needed[0] > start:
        return Damage(segment_name(start), 0, 0, "the segment is missing")
    try:
        readable.replay.check()
    except CorruptRecord as error:
        return Damage(error.segment, 0, 0, error.reason)
    return None


def _damaged(log: StoredGroup) -> DamagedGroup:
    # The entries up to a snapshot point have existed, and the log must lead up to it.
    rows, last = log.rows or (), max(log.last_index(), log.snapshot_point.index if log.point else 0)
    first = log.first_index() if log.point or not rows else rows[FIRST]
    starts, ends = [*rows[FIRST::STRIDE], last + 1], [first - 1, *rows[LAST::STRIDE]]
    gaps = tuple((end + 1, start - 1) for end, start in zip(ends, starts, strict=True) if start > end + 1)
    commit = min(max(log.hard_state.commit, first - 1), last)
    return DamagedGroup(log.group, commit, (first, last) if last >= first else None, gaps)


def _note_states(piece: Piece, states: dict[int, tuple[int, int]]) -> None:
    batch = piece.batch
    place = (piece.header.sequence << OFFSET_BITS) + batch.offset + BATCH_HEADER_BYTES - batch.start
    for kind, group, at, after in records_of(batch):
        if kind == STATE:
            states[group] = place + at, after - at
        elif kind == REMOVE:
            states.pop(group, None)


class _Reader:
    """The log's batches in order, and the damage between them."""

    def __init__(self, files: Files, folder: str, reached: Reached) -> None:
        self._files = files
        self._folder = folder
        self._reached = reached
        self._found = segments_in(files, folder, files.list(folder))
        self.sequences = list(self._found)
        self.needed = needed(self._found)
        self.starts = [h.start for h in self._found.values() if isinstance(h, SegmentHeader)] or [0]
        self.open_end: Damage | None = None
        """After `pieces` came to its end: where the log stops without a marker."""

    def pieces(self) -> Iterator[Piece | Damage]:
        before: int | None = None
        for sequence in self.needed:
            if before is not None and sequence > before + 1:
                count = sequence - before - 1
                reason = (
                    "the segment is missing" if count == 1 else f"{count} segments from here on are missing"
                )
                yield Damage(segment_name(before + 1), 0, 0, reason)
            before = sequence
            header, path = self._found[sequence], f"{self._folder}/{segment_name(sequence)}"
            with closing(self._files.open(path)) as file:
                if isinstance(header, SegmentHeader):
                    yield from self._segment(file, header)
                elif isinstance(header, UnknownFormat):
                    raise CorruptRecord(segment_name(sequence), 0, str(header), later=True)
                else:
                    yield Damage(segment_name(sequence), 0, file.size(), str(header))

    def _segment(self, file: File, header: SegmentHeader) -> Iterator[Piece | Damage]:
        following = self._found.get(header.sequence + 1)
        successor = following if isinstance(following, SegmentHeader) else None
        size, name = file.size(), segment_name(header.sequence)
        stop = size if successor is None else successor.previous_end
        scan = Scan(file, header, stop)
        while True:
            for batch in scan:
                yield Piece(batch, header, size)
            end = scan.end
            if successor is not None and end.offset == successor.previous_end:
                if end.chain != successor.previous_chain:
                    yield Damage(name, end.offset, 0, "the next segment does not continue it")
                return
            again = next_batch(file, header, end.offset + 1, stop)
            if successor is None:
                found = claims(file, header, end.offset)
                if found.durable <= end.offset:
                    is_last = header.sequence == self.sequences[-1]
                    if is_last and (lost := self._reached.objection(header.sequence, size, end, found)):
                        yield Damage(name, end.offset, 0, f"the log has lost its end: {lost}")
                    elif is_last and end.reason:
                        reason = "nothing says that the log ended here"
                        self.open_end = Damage(name, end.offset, found.extent - end.offset, reason)
                    return
                stop = max(found.durable, found.extent)
            until = stop if again is None else again[0]
            seen = _entries_in(file, header, end.offset, until)
            yield Damage(name, end.offset, until - end.offset, end.reason or "batches are missing", seen)
            if again is None:
                return
            scan = Scan(file, header, stop, begin=again[0], chain=again[1])


def _entries_in(file: File, header: SegmentHeader, offset: int, until: int) -> tuple[Seen, ...]:
    """Runs in a damaged batch that are whole by their own checksum; for people to read only."""
    at, found = next(headers_from(file, header, offset), (-1, None))
    if at != offset or found is None:
        return ()
    data = file.read(offset + BATCH_HEADER_BYTES, min(found.length, until - offset))
    seen: list[Seen] = []
    place = 0
    while place + RECORD_HEAD_BYTES <= len(data):
        kind, _, _, length, group = RECORD_HEAD.unpack_from(data, place)
        after = place + RECORD_HEAD_BYTES + length
        if kind == ENTRIES:
            try:
                run = unpack_entries(data[place:after], group)
            except (ValueError, struct.error):
                return tuple(seen)
            seen.append(Seen(group, run.first, run.last))
        place = after
    return tuple(seen)
