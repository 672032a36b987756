"""Deletes rows that no key leads to any more, and gives their room back, in a thread of its own.

Deleting a key, a hash or a whole group only writes a few rows. The rest may take long: a group's space is
deleted as a range, and RocksDB drops it from its files as it merges them, file by file. Each deletion is
written down when it begins (`DELETED`, and "g" rows), so a host that ends in between goes on at its next
start.

Files have rows of many groups, and to merge them writes the rest again. So that waits until it is worth it:
where copies move, dozens of small groups leave a host in a second, and all others wait for the same disk.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, islice, starmap
from typing import Final

from multiraft.errors import StorageFailed
from multiraft.logs import get_logger
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rocks import Database
from multiraft.ranges.state.rows import DELETED, Space, after
from multiraft.ranges.state.shares import by_anchor, deleted_share, others, ranges_in_order, read_deleted
from multiraft.ranges.state.sizes import Size
from multiraft.types import KeyRange

FREED_BYTES_MIN: Final = 16 << 20
"""Bytes of deleted keys in a space before their room is looked for."""
FREED_SHARE: Final = 4
"""What is deleted also has to be one part in so many of the files where it was."""
DROPPED_MAX: Final = 1000
"""Small groups whose room is still to be given back. That of earlier ones comes with RocksDB's own merges."""
IDLE_S: Final = 1.0
"""Interval between checks for tombstones that slow readers down."""
FIELDS_AT_ONCE: Final = 1000
"""Rows of a deleted hash that are deleted one by one. More go as a range, which slows reads nearby until it
is merged, so there must not be many."""

log = get_logger("multiraft.kv")


class Cleaner:
    """Works through what is to be deleted. Any thread may call any method."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._jobs: deque[Callable[[], None]] = deque()
        self._freed: dict[int, int] = {}
        """Bytes of keys that were deleted, by the number of the space."""
        self._dropped: deque[tuple[Space, int]] = deque(maxlen=DROPPED_MAX)
        """Whole spaces that were deleted, and what was in them, about."""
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

    def freed(self, space: Space, size: int) -> None:
        """`size` bytes of keys were deleted in `space`."""
        total = self._freed.pop(space.number, 0) + size
        if total >= FREED_BYTES_MIN:
            self._add(lambda: self._give_back(space, total))
        else:
            self._freed[space.number] = total

    def hashes(self, space: Space) -> None:
        """Hashes were deleted in `space`, whose fields are still there."""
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
        while True:
            with self._changed:
                if not self._jobs and not self._closing:
                    self._changed.wait(IDLE_S)
                if self._closing:
                    return
                job = self._jobs.popleft() if self._jobs else self._database.compact_deleted
            try:
                job()
            except StorageFailed as error:
                if not self._closing:
                    # Nothing is lost by that, and a broken disk stops the host where it matters.
                    log.warning("could not reclaim the space of deleted data", reason=str(error))

    def _delete(self, space: Space) -> None:
        database = self._database
        size, _ = Size(Parts((space,)), database).read()
        database.replace(space.start, space.end, {DELETED + space.start: None})
        self._freed.pop(space.number, None)
        files = database.files_between(space.start, space.end)
        if any(first >= space.start and last < space.end for first, last, _ in files):
            self._compact(space)  # whole files of it only have to be dropped
            return
        self._dropped.append((space, size))
        freed = sum(size for _, size in self._dropped)
        if freed >= FREED_BYTES_MIN:
            spaces = sorted((each for each, _ in self._dropped), key=lambda each: each.number)
            files = database.files_between(spaces[0].start, spaces[-1].end)
            files = [each for each in files if any(_lies_in(each, space) for space in spaces)]
            if self._is_worth(freed, files):
                self._dropped.clear()
                for first, last, _ in files:
                    if not self._closing:
                        database.compact(first, last + b"\0")

    def _delete_share(self, space: Space, keys: KeyRange) -> None:
        """The keys' own rows go last: they say which others there are in tables of another order."""
        database, size = self._database, 0
        *_, (start, end) = ranges_in_order(space, keys)
        rows = database.iterate(max(start, space.keys + b"\0"), end)  # the claim has no other rows
        while part := [*islice(rows, FIELDS_AT_ONCE)]:
            if self._closing:
                return
            size += sum(len(row) + len(value) for row, value in part)
            database.write(dict.fromkeys(chain.from_iterable(starmap(partial(others, space), part))))
        for start, end in (*ranges_in_order(space, keys), by_anchor(space, keys)):
            database.replace(start, end, {})
        database.write({deleted_share(space, keys)[0]: None})
        self.freed(space, size)

    def _give_back(self, space: Space, freed: int) -> None:
        if self._is_worth(freed, self._database.files_between(space.start, space.end)):
            self._compact(space)
        else:
            self._freed[space.number] = self._freed.get(space.number, 0) + freed

    def _is_worth(self, freed: int, files: Iterable[tuple[bytes, bytes, int]]) -> bool:
        """Whether to merge files in which so much was deleted."""
        held = sum(size for _, _, size in files)
        # On a full disk only once so much is deleted that what is left fits beside it.
        return freed * FREED_SHARE >= held and self._database.can_merge(max(0, held - freed))

    def _compact(self, space: Space) -> None:
        """Merge file by file, so that RocksDB's own merges get their turn."""
        start = space.start
        ends = [last + b"\0" for _, last, _ in self._database.files_between(space.start, space.end)]
        for end in sorted({min(end, space.end) for end in ends} | {space.end}):
            if self._closing:
                return
            self._database.compact(start, end)
            start = end

    def _delete_fields(self, space: Space) -> None:
        at = len(space.gone)
        for row, _ in self._database.iterate(space.gone, after(space.gone)):
            if self._closing:
                return
            prefix = space.fields + row[at:]
            fields = [field for field, _ in self._database.first(prefix, after(prefix), FIELDS_AT_ONCE + 1)]
            if len(fields) > FIELDS_AT_ONCE:
                self._database.replace(prefix, after(prefix), {row: None})
            else:
                self._database.write(dict.fromkeys([*fields, row]))

    def close(self) -> None:
        """Stop after the file that is being merged; what is left is for the next start."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()


def _lies_in(file: tuple[bytes, bytes, int], space: Space) -> bool:
    """Whether rows of the space may be in the file."""
    first, last, _ = file
    return first < space.end and last >= space.start
