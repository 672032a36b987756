"""The loops over a log's records and index rows on which restarts and catch-ups spend their time.

A group under light load writes a record for each proposal, so a log has millions of small ones.
"""

from __future__ import annotations

from array import array
from collections.abc import Container
from typing import TYPE_CHECKING, Final

from multiraft.messages import EntryKind, Run, head_bytes, new_run
from multiraft.native import append_row
from multiraft.storage.files import OsFile
from multiraft.storage.format import ENTRIES, ENTRIES_HEAD_BYTES, RELOCATED
from multiraft.storage.index import FIRST, LAST, LENGTH, OFFSET_BITS, OFFSET_MASK, PLACE, STRIDE, TERM
from multiraft.storage.raw import EntriesHead, has_valid_crc, read_at

if TYPE_CHECKING:
    from multiraft.storage.batch import Groups
    from multiraft.storage.segment import Segment
    from multiraft.storage.shelf import Shelf

SMALL_BYTES: Final = 1024
"""Larger records are not joined: copying them would cost what it saves."""
JOINED_BYTES_MAX: Final = 65_535
"""Of a joined run's blob. Whoever needs a part of a run decodes all of it. Each entry takes a byte or more,
so their count fits 16 bits."""
ARRAY_HEAD_BYTES_MAX: Final = 3


def index_runs(data: bytes, at: int, end: int, left: int, groups: Groups, place: int) -> tuple[int, int, int]:
    """Index up to `left` records of `data`, from byte `at` to `end`, while each is one more run of proposals
    at the end of its group's log. `place` is that of byte 0.

    Returns where that ends, how many of `left` remain, and the bytes of the indexed records.
    """
    head, start = EntriesHead(), at
    while left and head.read(data, at):
        if head.kind != ENTRIES or head.entry_kind or not head.count or head.first >> 63:
            break
        if head.length < ENTRIES_HEAD_BYTES or at + head.length > end:
            break
        log = groups.get(head.group)
        rows = None if log is None else log.rows
        last = head.first + head.count - 1
        if not rows or not append_row(rows, head.first, last, head.term, place + at, head.length):
            break
        at += head.length
        left -= 1
    return at, left, at - start


def release_rows(rows: array[int], segments: dict[int, Segment]) -> None:
    """Take the records of these rows from their segments' live bytes."""
    at = 0
    while at < len(rows):
        sequence, total = rows[at + PLACE] >> OFFSET_BITS, 0
        while at < len(rows) and rows[at + PLACE] >> OFFSET_BITS == sequence:
            total += rows[at + LENGTH]
            at += STRIDE
        segments[sequence].live -= total


def last_before(rows: array[int], place: int) -> int:
    """The last entry whose record lies before `place`; 0: there is none."""
    at = len(rows) - STRIDE
    while at >= 0 and rows[at + PLACE] >= place:
        at -= STRIDE
    return rows[at + LAST] if at >= 0 else 0


def join_runs(
    run: Run,
    shelf: Shelf,
    group: int,
    rows: array[int],
    number: int,
    last: int,
    max_bytes: int,
    origins: Container[int] | None,
) -> tuple[Run, int]:
    """Extend `run` by the small runs of proposals from row `number` on, as far as they have its term, end at
    `last` or before, come from `origins` (None: any) and fit `max_bytes`.

    Returns the run, and the number of the row after it. Any other record ends it, also a damaged one: the
    caller reads that next, and reports it.

    Raises: CorruptRecord, StorageFailed.
    """
    if run.kind or not run.origin or len(run.blob) > SMALL_BYTES:
        return run, number
    if origins is not None and run.origin not in origins:
        return run, number
    parts = [b"", run.blob[head_bytes(run.last - run.first + 1) :]]
    room = min(max_bytes, JOINED_BYTES_MAX) - ARRAY_HEAD_BYTES_MAX - len(parts[1])
    head, at, reached, size = EntriesHead(), number * STRIDE, run.last, run.size
    cache, file, sequence, descriptor = shelf.cache, None, 0, -1
    cached_from = cache.first_place()
    while at < len(rows) and rows[at + LAST] <= last and rows[at + TERM] == run.term:
        length = rows[at + LENGTH]
        if length > SMALL_BYTES or length - ENTRIES_HEAD_BYTES > room:
            break
        place = rows[at + PLACE]
        record = cache.record(place, length) if place >= cached_from else None
        if record is None:
            cache.misses += 1
            try:
                if file is None or place >> OFFSET_BITS != sequence:
                    sequence = place >> OFFSET_BITS
                    file = shelf.reader(sequence)
                    descriptor = file.fileno() if type(file) is OsFile else -1
                offset = place & OFFSET_MASK
                record = file.read(offset, length) if descriptor < 0 else read_at(descriptor, offset, length)
            except OSError as error:
                raise shelf.read_error(error, place) from error
            if not has_valid_crc(record):
                break
        if not head.read(record, 0) or (head.kind != ENTRIES and head.kind != RELOCATED):
            break
        if head.length != len(record) or head.group != group or head.first != rows[at + FIRST]:
            break
        if head.first + head.count - 1 != rows[at + LAST]:
            break  # a later append has overwritten its end
        if head.entry_kind or not head.origin or (origins is not None and head.origin not in origins):
            break
        start = ENTRIES_HEAD_BYTES + (1 if head.count == 1 else head_bytes(head.count))
        parts.append(record[start:])
        room -= length - start
        reached, size, at = rows[at + LAST], size + head.size, at + STRIDE
    if reached == run.last:
        return run, number
    parts[0] = _array_head(reached - run.first + 1)
    joined = new_run(
        run.first, reached, run.term, EntryKind.NORMAL, size, b"".join(parts), run.origin, 0, None
    )
    return joined, at // STRIDE


def _array_head(count: int) -> bytes:
    """The shortest head of a CBOR array (RFC 8949 §3). Hosts refuse a run with any other."""
    if count < 24:
        return bytes([0x80 | count])
    return bytes([0x98, count] if count < 256 else [0x99, count >> 8, count & 255])
