"""Snapshot files from anywhere, taken over as files of a new group. All of it blocks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from itertools import dropwhile

from multiraft.errors import SnapshotInvalid
from multiraft.interfaces import Files, SnapshotFile
from multiraft.messages import Snapshot
from multiraft.storage.files import storage_error
from multiraft.storage.snapshots import SnapshotFiles, open_snapshot_file, read_chunks

__all__ = ["Importer"]

_EXPORTING = threading.Lock()
"""Opening the store of exports deletes its unfinished files."""


class Importer:
    """Copies snapshot files into a host's store."""

    def __init__(self, files: Files, store: SnapshotFiles) -> None:
        self._files = files
        self._store = store

    def write(
        self, path: str, group: int, generation: int, point: Callable[[Snapshot], Snapshot], skip: bytes = b""
    ) -> SnapshotFile:
        """Copy the state in `path` to a file of `group`, which is durable when this returns.

        Every byte of the source is verified, the last one before the copy gets its name. `point` says
        what the copy's head tells in place of the source's. The source may even be a file of that
        name left by a former group: it is read to its end before it is replaced. Leading chunks that
        begin with `skip` are left out.

        Raises:
            SnapshotInvalid: The source is missing, does not read, or is damaged; nothing is left.
            StorageFailed, StorageFull: The copy cannot be written.
        """
        try:
            source = open_snapshot_file(self._files, path)
        except OSError as error:
            raise SnapshotInvalid(f"{path}: {error}") from error
        snapshot = point(source.snapshot)
        chunks = dropwhile(lambda chunk: skip and chunk[: len(skip)] == skip, self._chunks(path))
        try:
            return self._store.write(group, generation, snapshot, chunks)
        except OSError as error:
            raise storage_error(error, f"writing a snapshot of group {group}") from error

    def export(self, path: str) -> str:
        """Durably copy a snapshot to where it outlives its group. Raises: SnapshotInvalid, OSError."""
        file = open_snapshot_file(self._files, path)
        with _EXPORTING:
            copy = self._store.exports().write(file.group, file.generation, file.snapshot, self._chunks(path))
        return copy.path

    def _chunks(self, path: str) -> Iterator[bytes]:
        try:
            yield from read_chunks(self._files, path)
        except OSError as error:
            raise SnapshotInvalid(f"{path}: {error}") from error
