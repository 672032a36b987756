"""Writes and verifies the snapshot files of a backup. No host is needed."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

import attrs

from multiraft.backup import (
    INDEX,
    MANIFEST,
    SUFFIX,
    BackupIndex,
    SavedRange,
    file_of,
    groups_in,
    range_files,
    read_chain,
    read_index,
)
from multiraft.engine.groups.members import Membership
from multiraft.errors import ConfigError, MultiraftError
from multiraft.label import DATABASE, MACHINES, Label, read_label
from multiraft.messages import Snapshot
from multiraft.storage.files import OsFile, OsFiles
from multiraft.storage.snapshot_format import SnapshotHead, SnapshotReader, SnapshotWriter
from multiraft.storage.snapshots import open_snapshot_file, read_chunks
from multiraft.types import GroupId, KeyRange

TERM: Final = 2
"""Of a range's file. Term 1 would mark the start of a group that was split off."""
PROBLEMS_NAMED: Final = 100
ROWS_MAGIC: Final = b"multiraft kv "
"""Begins the state of a store or database, in every release."""
RANDOM_ID_MIN: Final = 1 << 32


class _ReadOnly(OsFiles):
    def open(self, path: str, *, create: bool = False) -> OsFile:
        assert not create
        return OsFile(os.open(path, os.O_RDONLY))


class RangeFile:
    """A file of a consistent backup in the making. Unlike a host's snapshots, it lists no members."""

    def __init__(self, path: Path, saved: SavedRange, index: int) -> None:
        self._path, self._part, self._saved = path, Path(f"{path}.part"), saved
        self._file = OsFile(os.open(self._part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600))
        point = Snapshot(index, TERM, data=Membership({}, key_range=saved.keys).encode())
        self._writer = SnapshotWriter(self._file, SnapshotHead(saved.group, 0, point))
        self.write, self.close = self._writer.chunk, self._file.close

    def finish(self) -> SavedRange:
        head = self._writer.finish()
        self._file.sync()
        self._part.rename(self._path)
        return attrs.evolve(self._saved, size=head.file_bytes, digest=head.digest)


def saved_chunks(path: Path, saved: SavedRange) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each chunk. Raises: ConfigError, at the latest after the last one."""
    try:
        with closing(_ReadOnly().open(str(path))) as file:
            reader = SnapshotReader(file)
            if (reader.head.file_bytes, reader.head.digest) != (saved.size, saved.digest):
                raise ConfigError("backup", f"{path} is damaged: it is not the file that the manifest lists")
            for chunk in reader:
                yield reader.chunk_offset, chunk
    except FileNotFoundError:
        raise ConfigError(
            "backup", f"{path} is missing: the backup lacks the keys from {saved.start!r} on"
        ) from None
    except (ValueError, OSError) as error:
        raise ConfigError("backup", f"{path} is damaged: {error}") from None


def state_chunks(path: Path) -> Iterator[bytes]:
    """What the machine's `snapshot` returned. Raises: MultiraftError if the file is damaged."""
    return read_chunks(_ReadOnly(), str(path))


def has_group_snapshots(folder: Path) -> bool:
    """Whether the directory has snapshots that were copied group by group."""
    if os.path.exists(folder / INDEX):
        return True
    files = [file for file in range_files(folder) if file.suffix == SUFFIX]
    for file in files:
        with suppress(MultiraftError, ValueError, OSError):
            return bool(Membership.decode(open_snapshot_file(_ReadOnly(), str(file)).snapshot.data).members)
    return bool(files)


def complete_groups(folder: Path) -> dict[GroupId, Path]:
    """The files of a per-group backup that lacks no group and no key; otherwise none. Only heads are read."""
    try:
        files = groups_in(folder)
    except ConfigError:
        return {}
    index = read_index(folder) or BackupIndex(all_keys=True)
    lacks = index.groups - files.keys() or (index.all_keys and first_lacking(files) is not None)
    return {} if lacks else files


def label_of_backup(folder: Path) -> Label:
    """Its label, or else what its files show. Raises: ConfigError if the label is damaged."""
    if (label := read_label(folder)) is not None:
        return label
    if os.path.exists(folder / MANIFEST):
        return Label(DATABASE)
    with suppress(MultiraftError, OSError):  # verifying the backup reports these
        files, head = groups_in(folder), b""
        for chunk in read_chunks(_ReadOnly(), str(files[min(files)])):
            if len(head := head + chunk[: len(ROWS_MAGIC)]) >= len(ROWS_MAGIC):
                break
        if head.startswith(ROWS_MAGIC):
            return Label(DATABASE)
        # Splits and merges leave the lowest keys in group 1. With only random ids, ranges were created.
        if min(files) >= RANDOM_ID_MIN:
            return Label(MACHINES, ranges="explicit")
        heads = saved_heads(files)  # `create_replica` takes the id as the generation
        return Label(MACHINES, created=tuple(group for group in heads if heads[group][0] == group))
    return Label()


def saved_heads(files: Mapping[GroupId, Path]) -> dict[GroupId, tuple[int, Membership]]:
    """The generation and the membership of each group whose file has a readable head."""
    found = {}
    for group, file in files.items():
        with suppress(MultiraftError, ValueError, OSError):
            head = open_snapshot_file(_ReadOnly(), str(file))
            found[group] = head.generation, Membership.decode(head.snapshot.data)
    return found


def why_incomplete(folder: Path, *, all_keys: bool = False) -> str | None:
    """Return what is missing or damaged in a backup, or None. Reads every byte of it.

    Args:
        all_keys: The ranges must cover every key, even if those of the original host did not.

    Raises:
        ConfigError: The directory contains no backup, or its index or label is unreadable.
    """
    read_label(folder)
    if os.path.exists(folder / MANIFEST) or (range_files(folder) and not has_group_snapshots(folder)):
        problems = [*_problems_of_chain(folder)]
    else:
        problems = [*_problems_of_groups(folder, all_keys=all_keys)]
    if len(problems) > PROBLEMS_NAMED:
        problems[PROBLEMS_NAMED:] = [f"and {len(problems) - PROBLEMS_NAMED} more"]
    return "; ".join(problems) or None


def _problems_of_chain(folder: Path) -> Iterator[str]:
    try:
        chain = read_chain(folder)
    except ConfigError as error:
        yield error.reason
        return
    for link, manifest in chain:
        for saved in manifest.ranges:
            try:
                for _ in saved_chunks(manifest.file(link, saved), saved):
                    pass
            except ConfigError as error:
                yield error.reason


def _problems_of_groups(folder: Path, *, all_keys: bool) -> Iterator[str]:
    files, index = groups_in(folder), read_index(folder)
    missing = [] if index is None else sorted(index.groups - files.keys())
    for group in missing:
        yield f"{file_of(folder, group)} is missing"
    if (all_keys or missing or index is None or index.all_keys) and (key := first_lacking(files)) is not None:
        yield f"{folder} lacks the keys from {key!r} on"
    for group, file in files.items():
        try:
            open_snapshot_file(_ReadOnly(), str(file))
            for _ in read_chunks(_ReadOnly(), str(file)):
                pass
        except (MultiraftError, OSError) as error:
            yield f"group {group}: {error}"


def overlapping(files: Mapping[GroupId, Path]) -> tuple[GroupId, GroupId] | None:
    """Two of these groups that have some of the same keys. None: there are none.

    Groups divide and unite, so files of different times may not go together: a store that had both would
    answer with an old value for some keys. What cannot be read is passed over: whoever restores that group is
    told, and still has the others.
    """
    found = _keys_of(files)
    return next(
        ((one, other) for (keys, one), (more, other) in pairwise(found) if keys.meets(more)),
        None,
    )


def first_lacking(files: Mapping[GroupId, Path]) -> bytes | None:
    """The first key that none of these groups has. None: there is none, or a file does not name its keys."""
    found, reached = _keys_of(files), b""
    if len(found) < len(files):
        return None
    for keys, _ in found:
        if keys.start > reached:
            break
        if keys.end is None:
            return None
        reached = keys.end
    return reached


def _keys_of(files: Mapping[GroupId, Path]) -> list[tuple[KeyRange, GroupId]]:
    """What groups have that are for certain keys, in the order of these. Only the heads are read."""
    found = [
        (each.key_range, group)
        for group, (_, each) in saved_heads(files).items()
        if each.key_range is not None
    ]
    return sorted(found, key=lambda each: each[0].start)
