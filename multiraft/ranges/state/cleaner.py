"""Deletes rows that no key leads to any more, and gives their room back, in a thread of its own.

Deleting a key, a hash or a whole group only writes a few rows. The rest may take long: a group's space is
deleted as a range, and RocksDB drops it from its files as it merges them, file by file. Each deletion is
written down when it begins (`DELETED`, and "g" rows), so a host that ends in between goes on at its next
start.

The same thread runs the compactions of reclaimer.py, between deletions.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from multiraft.errors import StorageFailed
from multiraft.logs import get_logger
from multiraft.ranges.state.levels import overlapping
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.reclaimer import Reclaimer
from multiraft.ranges.state.rocks import Database
from multiraft.ranges.state.rows import DELETED, IDEMPOTENCY, Space, after
from multiraft.ranges.state.shares import by_anchor, deleted_share, others, ranges_in_order, read_deleted
from multiraft.ranges.state.sizes import Size
from multiraft.types import KeyRange

MEASURED_BYTES_MAX: Final = 64 << 20
"""Rows are read to count their bytes before they are deleted. Beyond this, their files count instead."""
IDLE_S: Final = 1.0
"""Interval between checks for files to compact."""
FIELDS_AT_ONCE: Final = 1000
"""Rows of a deleted hash that are deleted one by one. More go as a range, which slows reads nearby until it
is merged, so there must not be many."""

log = get_logger("multiraft.kv")


class Cleaner:
    """Works through what is to be deleted. Any thread may call any method."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._jobs: deque[Callable[[], None]] = deque()
        self.reclaimer = Reclaimer(database)
        self.freed = self.reclaimer.freed
        self._orphans: set[int] = set()
        """Spaces for which `_delete_fields` is queued."""
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._closing = False

    def resume(self) -> None:
        """Go on with deletions that began before the last start."""
        for row, value in self._database.iterate(DELETED, after(DELETED)):
            self.delete(*read_deleted(row, value))
        self._add(self._database.compact_deleted)  # starts the thread, which repeats this when idle

    def delete(self, space: Space, keys: KeyRange | None = None) -> None:
        """Delete a space, or these keys in one that others share, where that is written down."""
        self._add(lambda: self._delete(space) if keys is None else self._delete_share(space, keys))

    def compact(self) -> Future[None]:
        """Compact all files, after the deletions that are queued."""
        done: Future[None] = Future()

        def finish(request: Future[None]) -> None:
            if (error := request.exception()) is None:
                done.set_result(None)
            else:
                done.set_exception(error)

        self._add(lambda: self.reclaimer.request().add_done_callback(finish))
        return done

    def hashes(self, space: Space) -> None:
        """Hashes were deleted in `space`, whose fields are still there."""
        if space.number not in self._orphans:
            self._orphans.add(space.number)
            self._add(lambda: self._delete_fields(space))

    def _add(self, job: Callable[[], None]) -> None:
        with self._changed:
            if self._closing:
                return
            self._jobs.append(job)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="multiraft-kv-cleaner", daemon=True)
                self._thread.start()
            self._changed.notify()

    def _run(self) -> None:
        due = 0.0
        while True:
            with self._changed:
                if not self._jobs and not self._closing:
                    self._changed.wait(due - time.monotonic())
                if self._closing:
                    return
            try:
                for _ in range(len(self._jobs)):
                    if not self._closing:
                        self._jobs.popleft()()
                if time.monotonic() >= due and not self._closing:
                    due = time.monotonic() + IDLE_S
                    self._database.compact_deleted()
                    if self.reclaimer.step():
                        due = 0.0
            except StorageFailed as error:
                if not self._closing:
                    # Nothing is lost by that, and a broken disk stops the host where it matters.
                    log.warning("could not reclaim the space of deleted data", reason=str(error))

    def _delete(self, space: Space) -> None:
        database = self._database
        size, _ = Size(Parts((space,)), database).read()
        size += self._measure(space.start + IDEMPOTENCY, space.end)  # with the changes of feeds
        database.replace(space.start, space.end, {DELETED + space.start: None})
        self.freed(space, size)

    def _measure(self, start: bytes, end: bytes) -> int:
        size = self._database.live_bytes(start, end, MEASURED_BYTES_MAX)
        if size <= MEASURED_BYTES_MAX:
            return size
        return max(size, sum(each.size for each in overlapping(self._database.files(), [(start, end)])))

    def _delete_share(self, space: Space, keys: KeyRange) -> None:
        """The keys' own rows go last: they say which others there are in tables of another order."""
        database, size = self._database, 0
        fields, _, (start, end) = ranges_in_order(space, keys)
        rows = database.iterate(max(start, space.keys + b"\0"), end)  # the claim has no other rows
        sized = ((len(row) + len(value), others(space, row, value)) for row, value in rows)
        while part := [*islice(sized, FIELDS_AT_ONCE)]:
            if self._closing:
                return
            size += sum(each for each, _ in part)
            database.write(dict.fromkeys(chain.from_iterable(found for _, found in part)))
        size += self._measure(*fields) + self._measure(*by_anchor(space, keys))
        for start, end in (*ranges_in_order(space, keys), by_anchor(space, keys)):
            database.replace(start, end, {})
        database.write({deleted_share(space, keys)[0]: None})
        self.freed(space, size)

    def _delete_fields(self, space: Space) -> None:
        self._orphans.discard(space.number)  # before the read, or a deletion in between would be missed
        at = len(space.gone)
        for row, _ in self._database.iterate(space.gone, after(space.gone)):
            if self._closing:
                return
            prefix = space.fields + row[at:]
            rows = islice(self._database.iterate(prefix, after(prefix)), FIELDS_AT_ONCE + 1)
            sizes = {field: len(field) + len(value) for field, value in rows}
            if len(sizes) > FIELDS_AT_ONCE:
                size = self._measure(prefix, after(prefix))
                self._database.replace(prefix, after(prefix), {row: None})
            else:
                size = sum(sizes.values())
                self._database.write(dict.fromkeys([*sizes, row]))
            self.freed(space, size)

    def close(self) -> None:
        """Stop after the file that is being merged; what is left is for the next start."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()
        with suppress(StorageFailed):
            self.reclaimer.save()
