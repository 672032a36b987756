"""What the files of a backup say of their groups. No host is needed."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from multiraft.backup import file_of, groups_in, read_index
from multiraft.errors import MultiraftError
from multiraft.groups.members import Membership
from multiraft.storage.files import OsFile, OsFiles
from multiraft.storage.snapshots import open_snapshot_file, read_chunks
from multiraft.types import GroupId, KeyRange


class _ReadOnly(OsFiles):
    def open(self, path: str, *, create: bool = False) -> OsFile:
        assert not create
        return OsFile(os.open(path, os.O_RDONLY))


def why_incomplete(folder: Path, *, all_keys: bool = False) -> str | None:
    """Return what is missing or damaged in a backup, or None. Reads every byte of it.

    Args:
        all_keys: The ranges must cover every key, even if those of the original host did not.

    Raises:
        ConfigError: The directory contains no backup, or its index is unreadable.
    """
    files, index = groups_in(folder), read_index(folder)
    missing = [] if index is None else sorted(index.groups - files.keys())
    problems = [f"{file_of(folder, group)} is missing" for group in missing[:3]]
    if len(missing) > len(problems):
        problems.append(f"{len(missing)} files are missing in total")
    if (all_keys or missing or index is None or index.all_keys) and (key := first_lacking(files)) is not None:
        problems.append(f"{folder} lacks the keys from {key!r} on")
    if problems:
        return "; ".join(problems)
    for group, file in files.items():
        try:
            open_snapshot_file(_ReadOnly(), str(file))
            for _ in read_chunks(_ReadOnly(), str(file)):
                pass
        except (MultiraftError, OSError) as error:
            return f"group {group}: {error}"
    return None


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
    found: list[tuple[KeyRange, GroupId]] = []
    for group, file in files.items():
        with suppress(MultiraftError, ValueError, OSError):
            keys = Membership.decode(open_snapshot_file(_ReadOnly(), str(file)).snapshot.data).key_range
            if keys is not None:
                found.append((keys, group))
    return sorted(found, key=lambda each: each[0].start)
