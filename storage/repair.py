"""Making a damaged log one that opens again, without pretending that nothing happened.

What salvage.py believes is written into one new segment behind all others, which says that it is
the first one that is needed. Order is everything:

1. Every segment is copied to `backup-<n>/`, each copy synced before it gets its name. States of damaged
   groups that the log holds are written as snapshot files under `salvaged/`, where removing a group does
   not delete them.
2. The new segment is written under a temporary name and synced. Until here the log is untouched.
3. Its final name appears, atomically, and is synced: from now on this is the log, because recovery
   passes over segments below the highest `start`.
4. The old segments are removed, in any order. Those that a crash leaves, the next start removes.

A crash before the third step leaves the damaged log as it was, one after it the repaired one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from typing import Final

import attrs
from zlib_ng.zlib_ng import crc32

from multiraft.errors import StorageFailed
from multiraft.interfaces import UNKNOWN_GROUPS, File, Files, Random, lost_runs
from multiraft.messages import ConfState, HardState, Snapshot
from multiraft.storage.format import (
    BATCH_HEADER_BYTES,
    COMPACT,
    ENTRIES,
    SEGMENT_HEADER_BYTES,
    SegmentHeader,
    encode_snapshot,
    pack_batch_header,
    pack_entries,
    pack_hard_state_record,
    pack_meta,
    pack_point,
    pack_state,
)
from multiraft.storage.group import StoredGroup
from multiraft.storage.reached import Reached
from multiraft.storage.salvage import Damage, DamagedGroup, Salvage, salvage
from multiraft.storage.segment import NEW_SUFFIX, SUFFIX, segment_name, sequence_of
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.wal import random_nonce

BACKUP_PREFIX: Final = "backup-"
_COPY_SUFFIX: Final = ".copy"
_PIECE_BYTES: Final = 1 << 20
_SEGMENT_BYTES_MAX: Final = (1 << 32) - (1 << 20)
"""Offsets in the index have 32 bits."""


@attrs.frozen
class Repair:
    """What was wrong with a log, and what a repair makes of it.

    Attributes:
        damages: What cannot be read, in the order of the log; empty: the log is whole.
        whole: Groups that are provably complete. They run on.
        damaged: Groups that may have lost something. They are kept, and open stopped.
        backup: Folder with the segments as they were; None: nothing was changed.
        saved: Folder with a snapshot file of each damaged group whose state the log held; None: of none.
    """

    damages: tuple[Damage, ...]
    whole: tuple[int, ...]
    damaged: tuple[DamagedGroup, ...]
    backup: str | None = None
    saved: str | None = None


def repair_log(
    files: Files, folder: str, random: Random, reached: Reached, *, dry_run: bool = False
) -> Repair:
    """Repair the log in `folder`, whose lock the caller holds. A log that is whole is not changed.

    Needs room for a copy of the log and for what is kept of it. A `dry_run` only says what it would do.

    Raises:
        CorruptRecord: Something in it is whole, but from another version; nothing was changed.
        StorageFailed: More than 4 GiB would be kept; nothing was changed.
        OSError: The disk failed. The log is the damaged or the repaired one.
    """
    with closing(salvage(files, folder, reached)) as found:
        if dry_run or not found.damages:
            return _report(found, None)
        sequence = max(found.sequences[-1], reached.sequence) + 1
        if sequence >= 1 << 63:
            raise StorageFailed(
                f"{segment_name(found.sequences[-1])} is not a valid segment name: move it away"
            )
        backup = _back_up(files, folder, found.sequences)
        saved = _save_states(files, os.path.dirname(folder), found)
        making = f"{folder}/{segment_name(sequence, NEW_SUFFIX)}"
        with closing(files.open(making, create=True)) as file:
            file.truncate(0)
            _write_segment(file, SegmentHeader(sequence, sequence, random_nonce(random), 0, 0), found)
        files.rename(making, f"{folder}/{segment_name(sequence)}")
        files.sync_folder(folder)
    for old in found.sequences:
        files.remove(f"{folder}/{segment_name(old)}")
    files.sync_folder(folder)
    return attrs.evolve(_report(found, backup), saved=saved)


def _report(found: Salvage, backup: str | None) -> Repair:
    damages, damaged = tuple(found.damages), tuple(found.damaged)
    return Repair(damages, tuple(sorted(found.whole)), damaged, backup)


# --- the backup ------------------------------------------------------------------------------


def _back_up(files: Files, folder: str, sequences: list[int]) -> str:
    """Copy the segments; go on with the newest backup if that is an unfinished one of the same."""
    numbers = [
        int(name.removeprefix(BACKUP_PREFIX))
        for name in files.list(folder)
        if name.startswith(BACKUP_PREFIX) and name.removeprefix(BACKUP_PREFIX).isdecimal()
    ]
    newest = max(numbers, default=0)
    target = f"{folder}/{BACKUP_PREFIX}{newest}"
    if not newest or not _is_part(files, folder, target, sequences):
        target = f"{folder}/{BACKUP_PREFIX}{newest + 1}"
        files.make_folder(target)
    files.sync_folder(folder)  # also for an unfinished one, whose maker may have died before this
    present = set(files.list(target))
    for sequence in sequences:
        name = segment_name(sequence)
        if name not in present:
            _copy(files, f"{folder}/{name}", f"{target}/{name}")
    files.sync_folder(target)
    return target


def _save_states(files: Files, data_dir: str, found: Salvage) -> str | None:
    groups = [each.group for each in found.damaged if each.group in found.states]
    if not groups:
        return None
    store = SnapshotFiles(files, f"{data_dir}/salvaged")
    files.sync_folder(f"{data_dir}/salvaged")  # a repair that was killed may have left it unsynced
    files.sync_folder(data_dir)
    for group in groups:
        point, state = found.suffix.shelf.state(group, *found.states[group])
        store.write(group, state.generation, point, state.chunks)
    return f"{data_dir}/salvaged/snapshots"


def _is_part(files: Files, folder: str, target: str, sequences: list[int]) -> bool:
    """Whether every file of a backup is one of the segments as they are now."""
    try:
        names = files.list(target)
    except NotADirectoryError:
        return False  # somebody else's
    for name in names:
        if sequence_of(name, f"{SUFFIX}{_COPY_SUFFIX}") is not None:
            files.remove(f"{target}/{name}")
        elif sequence_of(name) not in sequences or not _same(files, f"{folder}/{name}", f"{target}/{name}"):
            return False
    return True


def _same(files: Files, one: str, other: str) -> bool:
    with closing(files.open(one)) as left, closing(files.open(other)) as right:
        size = left.size()
        if size != right.size():
            return False
        offsets = range(0, size, _PIECE_BYTES)
        return all(left.read(at, _PIECE_BYTES) == right.read(at, _PIECE_BYTES) for at in offsets)


def _copy(files: Files, source: str, target: str) -> None:
    copying = target + _COPY_SUFFIX
    with closing(files.open(source)) as file, closing(files.open(copying, create=True)) as copy:
        size = file.size()
        copy.truncate(size)
        for at in range(0, size, _PIECE_BYTES):
            copy.write(at, file.read(at, _PIECE_BYTES))
        copy.sync()
    files.rename(copying, target)


# --- the new segment -------------------------------------------------------------------------


def _write_segment(file: File, header: SegmentHeader, found: Salvage) -> None:
    """Everything that is kept, in batches, synced."""
    file.write(0, header.pack())
    offset, chain = SEGMENT_HEADER_BYTES, header.chain
    for records in _batches(_records(found)):
        body = b"".join(records)
        # The header says that everything before it is durable. That is true once anybody reads it: the file
        # gets its name when all of it is on disk.
        fields = (header.mark, len(body), len(records), chain, offset, crc32(body, header.seed))
        packed, chain = pack_batch_header(fields, header.seed)
        end = offset + BATCH_HEADER_BYTES + len(body)
        if end > _SEGMENT_BYTES_MAX:
            raise StorageFailed("more than 4 GiB would be kept of the log, so it was not changed")
        file.write(offset, packed + body)
        offset = end
    marker = (header.mark, 0, 0, chain, offset, 0)
    file.write(offset, pack_batch_header(marker, header.seed)[0])
    file.sync()


def _batches(records: Iterator[bytes]) -> Iterator[list[bytes]]:
    batch: list[bytes] = []
    size = 0
    for record in records:
        batch.append(record)
        size += len(record)
        if size >= _PIECE_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _records(found: Salvage) -> Iterator[bytes]:
    first = str(found.damages[0])
    for group in found.whole:
        log = found.suffix.groups[group]
        yield pack_meta(group, log.meta, "")
        yield pack_hard_state_record(group, log.hard_state)
        yield _point_record(log)
        yield from _entry_records(log, log.first_index(), log.last_index())
    for damaged in found.damaged:
        log = found.readable.groups[damaged.group]
        yield from _damaged_records(log, damaged, log.damage or f"the log was damaged ({first})")
    yield pack_meta(UNKNOWN_GROUPS, b"", first)
    yield pack_hard_state_record(UNKNOWN_GROUPS, HardState())
    yield _lost_point(UNKNOWN_GROUPS, 0, 0)


def _damaged_records(log: StoredGroup, damaged: DamagedGroup, damage: str) -> Iterator[bytes]:
    group, point = log.group, log.snapshot_point if log.point else Snapshot()
    first, last = damaged.kept or (log.last_index() + 1, log.last_index())
    yield pack_meta(group, log.meta, damage)
    yield pack_hard_state_record(group, attrs.evolve(log.hard_state, commit=damaged.commit))
    yield _point_record(log) if log.point else _lost_point(group, first - 1, log.term(min(first, last)))
    for begin, end in damaged.dropped:
        yield from _entry_records(log, first, begin - 1)
        # A snapshot file counts only where the log has its term.
        term = point.term if begin <= point.index <= end else log.term(begin - 1)
        for run in lost_runs(begin, end, term):
            yield b"".join(pack_entries(ENTRIES, group, run))
        first = end + 1
    yield from _entry_records(log, first, last)


def _point_record(log: StoredGroup) -> bytes:
    if (logged := log.state()) is None:
        return pack_point(COMPACT, log.group, *log.base, log.point)
    return pack_state(log.group, *log.base, log.point, logged)


def _lost_point(group: int, index: int, term: int) -> bytes:
    return pack_point(COMPACT, group, index, term, encode_snapshot(Snapshot(index, term, ConfState(), b"")))


def _entry_records(log: StoredGroup, first: int, last: int) -> Iterator[bytes]:
    while first <= last:
        for run in log.runs(first, last, _PIECE_BYTES):
            yield b"".join(pack_entries(ENTRIES, log.group, run))
            first = run.last + 1
