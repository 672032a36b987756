"""The store of one host: the log with its recovery and collector, behind the lock of a data folder."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import PurePath
from typing import Final

import attrs

from multiraft.errors import CorruptRecord, StorageFailed
from multiraft.interfaces import Files, GroupLog, LogUsage, Random, WriteBatch
from multiraft.storage.appender import Appender
from multiraft.storage.batch import Batch, Groups
from multiraft.storage.cache import EntryCache
from multiraft.storage.collector import Collection, Collector
from multiraft.storage.files import storage_error
from multiraft.storage.format import BATCH_HEADER_BYTES, SegmentHeader
from multiraft.storage.index import RECORD_WEIGHT
from multiraft.storage.pace import Pace
from multiraft.storage.reached import EndFile, LostEnd, Reached, read_reached
from multiraft.storage.recovery import Recovered, RecoveryReport, recover
from multiraft.storage.repair import Repair, repair_log
from multiraft.storage.reserve import Reserve
from multiraft.storage.segment import Segment
from multiraft.storage.shelf import Shelf
from multiraft.storage.wal import Wal, random_nonce
from multiraft.storage.writer import Deliver, ThreadWriter, WriterFactory
from multiraft.types import RecoveryMode

__all__ = ["SEGMENT_BYTES_MIN", "Store", "StoreStatistics", "open_store", "repair_store", "wal_folder"]

SEGMENT_BYTES_MIN: Final = 4096


@attrs.frozen
class StoreStatistics:
    """What the store did since it was opened, and what it holds. Sizes in bytes."""

    groups: int
    segments: int
    bytes: int
    """Of all segment files, spare ones left out."""
    live_bytes: int
    """Of records that are still needed."""
    batches: int
    records: int
    writes: int
    syncs: int
    bytes_written: int
    batches_under_way: int
    segments_collected: int
    bytes_copied: int
    """Written once more so that an old segment could go."""
    cache_bytes: int
    cache_runs: int
    cache_hits: int
    cache_misses: int


class Store:
    """`LogStore`, made by `open_store`. All methods belong to the host's thread.

    Attributes:
        recovery: What was found when the log was opened.
        repaired: What was done to a damaged log then (SALVAGE); None: it was whole.
        pace: How long writes take.
        reserve: Room on the disk for when there is no other.
    """

    def __init__(
        self,
        wal: Wal,
        appender: Appender,
        collector: Collector,
        recovery: RecoveryReport,
        repaired: Repair | None,
        reserve: Reserve,
        unlock: Callable[[], None],
    ) -> None:
        self.recovery = recovery
        self.repaired = repaired
        self.reserve = reserve
        self.pace = wal.pace
        self._wal = wal
        self._appender = appender
        self._collector = collector
        self._unlock = unlock

    def groups(self) -> Mapping[int, GroupLog]:
        """A live view of the groups whose creation is durable."""
        return self._wal.groups()

    def batch(self) -> Batch:
        return self._wal.batch()

    def submit(self, batch: WriteBatch, done: Callable[[], None]) -> None:
        """Write and sync `batch`, then call `done` in the host's thread.

        An empty batch writes nothing; its `done` comes in turn. Raises: StorageFailed after a
        failure, HostClosed after `close`, GroupExists when the batch creates a group that
        another one created meanwhile, ValueError above 1 GiB; then nothing was done.
        """
        self._wal.submit(batch, done)

    def usage(self) -> LogUsage:
        written = self._appender.bytes_written + RECORD_WEIGHT * self._wal.records
        return LogUsage(weight=self._collector.weight(), budget=self._collector.budget, written=written)

    def place_before(self, weight: int) -> int:
        return self._collector.place_before(weight)

    def collect(
        self, *, max_bytes: int = 1 << 20, max_groups: int = 1000, settled: float = math.inf
    ) -> Collection:
        """Do a bounded piece of the collector's work; call it now and then.

        Looks at no more than `max_groups` groups and copies about `max_bytes` (and at least one run), or
        fewer: it is through after some milliseconds. Cheap when there is nothing to do. Segment files are
        taken away by the writer.

        Raises: CorruptRecord, StorageFailed when live entries cannot be read back.
        """
        return self._collector.collect(max_bytes, max_groups, settled)

    def tight(self, tight: bool) -> None:
        """Whether room is short: then all is copied that lets an old segment go."""
        self._collector.tight = tight

    @property
    def records(self) -> int:
        """Records written since the log was opened."""
        return self._wal.records

    def statistics(self) -> StoreStatistics:
        wal, cache = self._wal, self._wal.shelf.cache
        segments = wal.shelf.segments.values()
        return StoreStatistics(
            groups=len(wal.live_groups),
            segments=len(segments),
            bytes=sum(segment.capacity for segment in segments),
            live_bytes=sum(segment.live for segment in segments),
            batches=wal.batches,
            records=wal.records,
            writes=self._appender.writes,
            syncs=self._appender.syncs,
            bytes_written=self._appender.bytes_written,
            batches_under_way=wal.under_way,
            segments_collected=self._collector.collected,
            bytes_copied=self._collector.copied_bytes,
            cache_bytes=cache.used,
            cache_runs=cache.count,
            cache_hits=cache.hits,
            cache_misses=cache.misses,
        )

    @property
    def end(self) -> tuple[int, int]:
        """The segment and the byte in it where the next batch goes."""
        active = self._wal.active
        return active.sequence, active.used

    def close(self, closed: Callable[[tuple[int, int]], None] | None = None) -> None:
        """Wait until everything submitted is on disk, then let go of the folder.

        Blocks for as long as the disk takes. The `done` calls of the last batches may still be
        on their way to the host's thread when this returns. Calling it twice is harmless.

        Args:
            closed: Called with where the log ends, when all of that is on disk and the folder is still ours.
        """
        try:
            self._wal.close()
            if closed is not None and self._wal.failure is None:
                closed(self.end)
        except OSError as error:
            raise storage_error(error, "closing the log") from error
        finally:
            self._unlock()


def wal_folder(data_dir: str) -> str:
    return f"{data_dir}/wal"


def open_store(
    files: Files,
    data_dir: str,
    *,
    random: Random,
    on_failure: Callable[[StorageFailed], None],
    deliver: Deliver | None = None,
    writer: WriterFactory | None = None,
    segment_bytes: int = 64 << 20,
    cache_bytes: int = 64 << 20,
    total_bytes: int = 1 << 30,
    slow_sync_s: float = math.inf,
    recovery: RecoveryMode = RecoveryMode.TORN_TAIL,
    reached: tuple[int, int] = (0, 0),
    before_first: Callable[[], None] | None = None,
) -> Store:
    """Open the log in `data_dir`, made if missing, and recover what it holds. Blocks.

    Args:
        data_dir: An absolute path.
        random: Only for the nonces of segments.
        on_failure: Called once, in the host's thread, when a write or sync failed. Nothing is
            acknowledged from then on; only a restart recovers.
        deliver: Runs a call in the host's thread, soon; given this, a thread writes the log.
        writer: In place of `deliver`, who writes: `InlineWriter` in tools and tests.
        segment_bytes: Size of a segment file. Default: 64 MiB. Minimum: 4 KiB. A batch that
            does not fit gets a segment of its own size, up to 1 GiB.
        cache_bytes: Budget of recent entries kept in memory, for all groups. Default: 64 MiB.
        total_bytes: The budget of `usage`. Near it, the collector copies live records out of old segments,
            as long as less than seven tenths are live. Default: 1 GiB. Minimum: four segments.
        slow_sync_s: Writes that take this long, syncs included, are noted in `Store.pace`. Default: none.
        recovery: STRICT refuses a torn tail, SALVAGE repairs a damaged log first (repair.py).
            Default: TORN_TAIL.
        reached: A segment and a byte in it that the log is known to have reached, by `Store.end` of an
            earlier run. One that ends before that is refused. Default: nothing is known.
        before_first: Called when there is no log, before one is made.

    Raises: DataDirInUse, CorruptRecord (nothing was changed), StorageFailed, StorageFull.
    """
    assert segment_bytes >= SEGMENT_BYTES_MIN
    if writer is None:
        assert deliver is not None, "somebody has to write the log"
        writer = ThreadWriter.factory(deliver)
    try:
        unlock = _lock(files, data_dir)
        try:
            # This comes before any write: on a full disk it provides the room.
            reserve = Reserve(files, data_dir, segment_bytes)
            segment_bytes, total_bytes = reserve.fit(segment_bytes, total_bytes)
            known = read_reached(files, data_dir).or_later(Reached(*reached))
            found = read_log(files, data_dir, cache_bytes, segment_bytes, recovery, known, random)
            shelf, groups, recovered, repaired = found
            if recovered.report.segments == 0:
                known = Reached()
                if before_first is not None:
                    before_first()
            appender = Appender(files, shelf.folder, segment_bytes, reserve, EndFile(files, data_dir, known))
            try:
                _start(files, shelf, appender, recovered, segment_bytes, random, reserve)
            except BaseException:
                appender.abandon()
                raise
        except BaseException:
            unlock()
            raise
    except OSError as error:
        raise storage_error(error, f"opening the log in {data_dir}") from error
    wal = Wal(
        shelf,
        groups,
        appender,
        segment_bytes=segment_bytes,
        start=recovered.start,
        random=random,
        writer=writer,
        on_failure=on_failure,
        pace=Pace(slow_sync_s),
    )
    collector = Collector(wal, segment_bytes=segment_bytes, total_bytes=total_bytes)
    return Store(wal, appender, collector, recovered.report, repaired, reserve, unlock)


def read_log(
    files: Files,
    data_dir: str,
    cache_bytes: int,
    segment_bytes: int,
    recovery: RecoveryMode,
    reached: Reached,
    random: Random,
) -> tuple[Shelf, Groups, Recovered, Repair | None]:
    """What the log holds; and what was done to it first, if it was damaged and is to be salvaged."""
    folder = wal_folder(data_dir)
    shelf, groups = Shelf(files, folder, EntryCache(cache_bytes)), Groups()
    strict = recovery is RecoveryMode.STRICT
    try:
        found = recover(files, shelf, groups, segment_bytes, strict=strict, reached=reached)
    except (CorruptRecord, LostEnd):
        if recovery is not RecoveryMode.SALVAGE:
            raise
    else:
        return shelf, groups, found, None
    repaired = repair_log(files, folder, random, reached)
    shelf, groups = Shelf(files, folder, EntryCache(cache_bytes)), Groups()
    return shelf, groups, recover(files, shelf, groups, segment_bytes, reached=reached), repaired


def repair_store(files: Files, data_dir: str, random: Random, *, dry_run: bool = False) -> Repair:
    """Repair the log in `data_dir`, or only say what that would change. Blocks.

    Raises: DataDirInUse when its host runs; CorruptRecord, StorageFailed, StorageFull.
    """
    try:
        unlock = files.lock(f"{data_dir}/lock")
        try:
            reached = read_reached(files, data_dir)
            return repair_log(files, wal_folder(data_dir), random, reached, dry_run=dry_run)
        finally:
            unlock()
    except OSError as error:
        raise storage_error(error, f"repairing the log in {data_dir}") from error


def _lock(files: Files, data_dir: str) -> Callable[[], None]:
    assert os.path.isabs(data_dir)
    files.make_folder(wal_folder(data_dir))
    unlock = files.lock(f"{data_dir}/lock")
    try:
        if not files.list(wal_folder(data_dir)):
            # The folders may be new until the log has a segment. Later they are durable, and the one above
            # them may not even be readable.
            files.sync_folder(os.path.dirname(data_dir))
            files.sync_folder(data_dir)
            for above in PurePath(data_dir).parents[1:]:
                with suppress(OSError):  # one that was not made here may be unreadable or read-only
                    files.sync_folder(str(above))
    except BaseException:
        unlock()
        raise
    return unlock


def _start(
    files: Files,
    shelf: Shelf,
    appender: Appender,
    recovered: Recovered,
    segment_bytes: int,
    random: Random,
    reserve: Reserve,
) -> None:
    """Go on in a new segment; the tail of the last one is cut off by that (recovery.py)."""
    previous = shelf.segments.get(recovered.next_sequence - 1)
    if previous is not None and reserve.free() < reserve.low:
        # Its tail is the room that the new segment needs. Behind the last batch a marker may say that all of
        # them were durable: that stays until the new segment's header says it.
        _cut(files, shelf, previous, previous.used + BATCH_HEADER_BYTES)
    header = SegmentHeader(
        recovered.next_sequence,
        recovered.start,
        random_nonce(random),
        recovered.previous_end,
        recovered.previous_chain,
    )
    segment = Segment(header, segment_bytes)
    shelf.segments[recovered.next_sequence] = segment
    appender.resume(segment, recovered.spares)
    if previous is not None:
        _cut(files, shelf, previous, previous.used)


def _cut(files: Files, shelf: Shelf, segment: Segment, size: int) -> None:
    """Give back what the segment will never use. Not synced: if it is lost, only room is."""
    if size < segment.capacity:
        with closing(files.open(f"{shelf.folder}/{segment.name}")) as file:
            file.truncate(size)
        segment.capacity = size
