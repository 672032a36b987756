"""Returns the disk space of deleted rows, by compacting the files that have them.

RocksDB compacts only in response to writes, and a full disk takes none. So deleted bytes are counted by
space, and the counts are stored. They are estimates, which decide when a compaction is worthwhile but never
whether it fits the disk. When the disk becomes full, all files are compacted once, which finds what no count
knew about.
"""

from __future__ import annotations

import struct
import threading
import time
from collections import Counter, deque
from concurrent.futures import Future
from typing import Final

import attrs

from multiraft.errors import StorageFailed, StorageFull
from multiraft.ranges.state.levels import File, Span, overlapping, steps
from multiraft.ranges.state.rocks import ALL_ROWS, Database
from multiraft.ranges.state.rows import FREED_ROW, Space

FREED_BYTES_MIN: Final = 16 << 20
FREED_SHARE: Final = 4
"""A compaction waits for `FREED_BYTES_MIN`, and until one part in so many of its files is deleted."""
NOTABLE_BYTES: Final = 1 << 20
"""Replaces both on a full disk. Also the change after which the counts are stored again."""
SPACES_MAX: Final = 1000
ANYWHERE: Final = 0
"""Stands for all spaces. The smallest counts go here when there are more than `SPACES_MAX`."""
STEP_BYTES: Final = 64 << 20
PAUSE_FACTOR: Final = 4
"""A step that is not urgent is followed by a pause of this multiple of its time."""
SPANS_TRIED: Final = 4
RETRY_S: Final = 15.0
_COUNT: Final = struct.Struct(">QQ")


@attrs.define
class _Pass:
    spans: deque[Span]
    freed: Counter[int]
    """The counts that it settles."""
    is_urgent: bool
    request: Future[None] | None = None


class Reclaimer:
    """Only the cleaner's thread calls `step`. Any thread may call the other methods."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._lock = threading.Lock()
        self._freed = Counter(dict(_COUNT.iter_unpack(database.get(FREED_ROW) or b"")))
        self.reclaimable_bytes = self._saved_bytes = self._freed.total()
        self._planned_bytes = 0
        """`reclaimable_bytes` when nothing could be done."""
        self._disk_full = self._wants_all = False
        self._request: Future[None] | None = None
        self._pass: _Pass | None = None
        self._next_at = self._retry_at = 0.0

    def freed(self, space: Space, size: int) -> None:
        """Count rows whose deletion RocksDB already has; a compaction before that would keep them."""
        with self._lock:
            self._freed[space.number] += size
            self.reclaimable_bytes += size
            if len(self._freed) > SPACES_MAX:
                self._freed = Counter(dict(self._freed.most_common(SPACES_MAX // 2)))
                self._freed[ANYWHERE] += self.reclaimable_bytes - self._freed.total()

    def set_disk_full(self, full: bool) -> None:
        if full != self._disk_full:
            self._disk_full = self._wants_all = full
            self._next_at = self._retry_at = 0.0

    def request(self) -> Future[None]:
        """Have all files compacted, or join the request in progress. It can fail with `StorageFailed`."""
        with self._lock:
            if self._request is None or self._request.done():
                self._request = Future()
            return self._request

    def save(self) -> None:
        if abs(self.reclaimable_bytes - self._saved_bytes) >= NOTABLE_BYTES:
            with self._lock:
                row = b"".join(_COUNT.pack(*each) for each in self._freed.items())
                self._saved_bytes = self.reclaimable_bytes
            self._database.write({FREED_ROW: row or None})

    def step(self) -> bool:
        """Compact some files, if that is due. Returns whether to call again at once."""
        began, request = time.monotonic(), self._request
        request = None if request is None or request.done() else request
        try:
            self.save()
            if request is None and (began < self._next_at or self._database.is_pinned()):
                return False
            current = self._pass
            if current is None or current.request is not request or self._is_overtaken(current):
                current = self._pass = self._plan(request)
            if current is None:
                return False
            self._advance(current)
        except StorageFailed as error:
            self._pass, self._planned_bytes = None, self.reclaimable_bytes
            self._retry_at = began + RETRY_S
            if request is not None:
                request.set_exception(error)
            elif not isinstance(error, StorageFull):
                raise
        else:
            if current.is_urgent:
                return True
        self._next_at = began + (1 + PAUSE_FACTOR) * (time.monotonic() - began)
        return False

    def _is_overtaken(self, current: _Pass) -> bool:
        """On a full disk, known deletions go before a paced pass, and before a search of all files."""
        if current.request is not None or not self._disk_full:
            return False
        return not current.is_urgent or current.freed.total() < NOTABLE_BYTES <= self.reclaimable_bytes

    def _plan(self, request: Future[None] | None) -> _Pass | None:
        with self._lock:
            freed, total = self._freed.copy(), self.reclaimable_bytes
        if request is None:
            least = NOTABLE_BYTES if self._disk_full else FREED_BYTES_MIN
            is_news = total - self._planned_bytes >= NOTABLE_BYTES or time.monotonic() >= self._retry_at
            if not is_news or (total < least and not self._wants_all):
                return None
        files = self._database.files()
        if request is not None or total < NOTABLE_BYTES:
            freed[ANYWHERE] += 0
        elif not self._disk_full and not (freed := worthwhile(freed, files)):
            self._planned_bytes, self._retry_at = total, time.monotonic() + RETRY_S
            return None
        spans = deque(steps(files, _spans(freed), STEP_BYTES))
        return _Pass(spans, freed, self._disk_full or request is not None, request)

    def _advance(self, current: _Pass) -> None:
        for _ in range(min(len(current.spans), SPANS_TRIED)):
            if self._database.try_compact(*current.spans[0], thorough=current.request is not None):
                break
            current.spans.rotate(-len(current.spans) // SPANS_TRIED)  # another one may make space for it
        else:
            raise StorageFull(
                f"the disk of {self._database.path} has too little free space to rewrite the remaining data; "
                "delete more keys or other files there, or enlarge it"
            )
        current.spans.popleft()
        if current.spans:
            return
        with self._lock:
            self._freed -= current.freed
            self.reclaimable_bytes = self._freed.total()
        self._pass, self._planned_bytes, self._retry_at = None, 0, 0.0
        self._wants_all &= ANYWHERE not in current.freed
        self.save()
        if current.request is not None:
            current.request.set_result(None)


def worthwhile(freed: Counter[int], files: list[File]) -> Counter[int]:
    """The counts to settle now: as many of the largest as justify rewriting their files."""
    largest = freed.most_common()
    candidates = [largest[: len(largest) >> shift] for shift in range(len(largest).bit_length())]
    for some in candidates + [[each] for each in largest[1:]]:
        chosen = Counter(dict(some))
        if chosen.total() >= FREED_BYTES_MIN and chosen.total() * FREED_SHARE >= sum(
            each.size for each in overlapping(files, _spans(chosen))
        ):
            return chosen
    return Counter()


def _spans(freed: Counter[int]) -> list[Span]:
    if ANYWHERE in freed:
        return [ALL_ROWS]
    return [(space.start, space.end) for space in map(Space.of, sorted(freed))]
