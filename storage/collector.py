"""Bounding the log: which segments go, and what is written once more so that they can.

Segments are collected from the front only. That costs little - what pins an old segment is copied
to the end - and buys a simple argument: whatever is still on disk is a complete suffix of the
log, so a record of removal is never gone before the records it removes (raft-engine orders
tombstones before entries for the same reason).

Copying is safe at every step because a copy changes nothing: no batch before it replaces what it
was made from, and it is written in the same order as every other; replayed, it says the same again.
The old segment goes when the copies are durable, because only then its live bytes drop to zero.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Final

import attrs

from multiraft.storage.batch import Batch
from multiraft.storage.format import COMPACT, HARD_STATE
from multiraft.storage.group import StoredGroup
from multiraft.storage.index import OFFSET_BITS, RECORD_WEIGHT, STRIDE
from multiraft.storage.segment import Segment
from multiraft.storage.wal import Wal

_COPY_RATIO: Final = 0.7
"""Copying frees little when more than this part of the log is live; then only compaction helps."""
_IDLE_RATIO: Final = 0.125
"""When less than this part is live, the log is shrunk even within its budget: a short one starts faster."""
_SEGMENTS_KEPT: Final = 4
_PIECES_MAX: Final = 8
"""Each start ends a segment, however little is in it. A host that crashes again and again would fill its
folder with them; above this number they are copied together if they are less than a quarter full."""
_EARLY_PART: Final = 0.75
"""Copying begins at this part of the budget: the log grows until the oldest segment is empty."""
COPIES_MAX: Final = 256
"""Records written once more in one step. Read back from the disk each takes some 10 µs of the host's thread,
whatever its weight: a megabyte of small ones took longer than a tick."""
ROWS_MAX: Final = 1 << 15
"""Rows of indexes looked through in one step, but always one group's: one or two milliseconds."""
_STEADY: Final = frozenset({HARD_STATE, COMPACT})
"""Under steady load a group may always have such records under way. What they leave alone is copied all the
same: if its meta waited for a quiet moment, no segment would ever go."""


@attrs.frozen
class Collection:
    """What one call of `collect` did.

    Attributes:
        more: Call again soon; there is work left that can be done now.
    """

    more: bool = False


class Collector:
    """Plain and synchronous: it decides in the host's thread, the writer does the work."""

    def __init__(self, wal: Wal, *, segment_bytes: int, total_bytes: int) -> None:
        self._wal = wal
        self._segment_bytes = segment_bytes
        self._kept_bytes = _SEGMENTS_KEPT * segment_bytes
        self.budget = max(total_bytes, self._kept_bytes)
        self._waiting = False
        self._front = 0
        self._cursor: Iterator[int] = iter(())
        self._current: int | None = None
        self.collected = 0
        self.copied_bytes = 0
        self.tight = False
        """The disk is full: room is worth more than what copying costs."""

    def collect(self, max_bytes: int, max_groups: int, settled: float) -> Collection:
        """One bounded step. Raises: CorruptRecord when what has to be copied is damaged."""
        if self._wal.failure is not None:
            return Collection()
        if self._waiting:
            return Collection(more=True)  # what is being written lets more be done
        dead = self._dead()
        if dead:
            self._drop(dead)
            return Collection(more=True)
        front = next(iter(self._wal.shelf.segments.values()))
        if front.sequence >= self._first_busy() or not self._worthwhile(_end_of(front) <= settled):
            return Collection()
        return self._copy(front, max_bytes, max_groups)

    # --- the log's weight ---------------------------------------------------------------------

    def weight(self) -> int:
        return sum(map(self._weight_of, self._wal.shelf.segments.values()))

    def place_before(self, weight: int) -> int:
        """The place after which about so much was written; 0 if the log weighs less."""
        for segment in reversed(self._wal.shelf.segments.values()):
            own = self._weight_of(segment)
            if weight < own:
                return _end_of(segment) - segment.used * weight // own
            weight -= own
        return 0

    def _weight_of(self, segment: Segment) -> int:
        size = segment.used if segment is self._wal.active else segment.capacity
        return size + RECORD_WEIGHT * segment.records

    # --- segments without anything live -------------------------------------------------------

    def _dead(self) -> list[Segment]:
        dead = []
        for segment in self._wal.shelf.segments.values():
            if segment.live or segment.sequence >= self._first_busy():
                break
            dead.append(segment)
        return dead

    def _first_busy(self) -> int:
        """Segments from this one on may get live bytes from batches that are not done."""
        return self._wal.first_busy.sequence

    def _drop(self, dead: list[Segment]) -> None:
        sequences = [segment.sequence for segment in dead]
        self._wal.start = sequences[-1] + 1
        batch = self._wal.batch()
        batch.log_start(self._wal.start)
        self._submit(batch)
        self._wal.collect(sequences, self._done)
        self.collected += len(sequences)

    # --- what pins the oldest one -------------------------------------------------------------

    def _worthwhile(self, is_settled: bool) -> bool:
        """`is_settled`: no more entries of the oldest segment are about to be dropped."""
        sealed = [s for s in self._wal.shelf.segments.values() if s is not self._wal.active]
        size = sum(segment.capacity for segment in sealed)
        live = sum(segment.live for segment in sealed)
        if len(sealed) > _PIECES_MAX and 4 * size < len(sealed) * self._segment_bytes:
            return True
        if is_settled and (self.tight or self.weight() > _EARLY_PART * self.budget):
            # Of what is written: room where the next batch did not fit may stay unused behind a copy, too.
            return live < sum(segment.used for segment in sealed) * _COPY_RATIO
        return size >= self._kept_bytes and live < size * _IDLE_RATIO

    def _copy(self, front: Segment, max_bytes: int, max_groups: int) -> Collection:
        if front.sequence != self._front:
            self._front = front.sequence
            self._begin_round()
        groups = self._wal.live_groups
        replacing = self._wal.replacing()
        batch = self._wal.batch()
        ended = False
        looked = 0
        for _ in range(max_groups):
            if _is_full(batch, max_bytes) or looked >= ROWS_MAX:
                break
            group = self._current if self._current is not None else next(self._cursor, None)
            self._current = None
            if group is None:
                ended = True
                break
            log, kinds = groups.get(group), replacing.get(group, frozenset[int]())
            # A batch under way may replace what would be copied; the next round looks again.
            if log is None or not kinds <= _STEADY:
                continue
            looked += len(log.rows or ()) // STRIDE
            if not self._copy_group(batch, log, front.sequence, max_bytes, kinds):
                self._current = group  # go on with it when this batch is done
                break
        copied = bool(batch)
        if copied:
            self.copied_bytes += batch.bytes
            self._submit(batch)
        if ended:
            self._begin_round()
        # Once the copies are durable the segment may be dead. Where nothing could be copied, the same segment
        # is not looked at again at once.
        return Collection(copied or not ended)

    def _begin_round(self) -> None:
        self._cursor = iter(list(self._wal.live_groups))
        self._current = None

    @staticmethod
    def _copy_group(batch: Batch, log: StoredGroup, sequence: int, max_bytes: int, kinds: Set[int]) -> bool:
        """Copy what the group has in segments up to `sequence`. False: the batch is full.

        `kinds`: of its records under way. What these replace is not copied.
        """
        meta, hard, point = log.parts_in(sequence)
        if meta:
            batch.meta(log.group, log.meta)
        if hard and HARD_STATE not in kinds:
            batch.hard_state(log.group, log.hard_state)
        if COMPACT in kinds:
            return True
        if point:
            batch.relocate_point(log)
        for number in log.rows_in(sequence):
            if _is_full(batch, max_bytes):
                return False
            batch.relocate(log.group, log.visible(number))
        return True

    def _submit(self, batch: Batch) -> None:
        self._waiting = True
        self._wal.submit(batch, self._done)

    def _done(self) -> None:
        self._waiting = False


def _end_of(segment: Segment) -> int:
    """As a place of the index."""
    return segment.sequence << OFFSET_BITS | segment.used


def _is_full(batch: Batch, max_bytes: int) -> bool:
    return batch.bytes >= max_bytes or batch.count >= COPIES_MAX
