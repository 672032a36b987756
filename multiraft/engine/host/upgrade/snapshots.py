"""Converts snapshot files of the first release, both in a data directory and exported ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial

from multiraft.engine.host.upgrade.records import convert_point
from multiraft.engine.host.upgrade.store import OLD_MAGIC, convert_stream, stream_bytes
from multiraft.errors import SnapshotInvalid
from multiraft.interfaces import Files, SnapshotFile
from multiraft.messages import Snapshot
from multiraft.storage.importer import Importer
from multiraft.storage.snapshot_format import SnapshotHead, SnapshotWriter
from multiraft.storage.snapshots import read_chunks, received_name, snapshot_name


def _is_store_stream(chunks: Iterator[bytes]) -> bool:
    return next(chunks, b"").startswith(OLD_MAGIC)


def _converted(read: Callable[[], Iterator[bytes]]) -> Iterator[bytes]:
    yield from convert_stream(read) if _is_store_stream(read()) else read()


def is_store_snapshot(files: Files, file: SnapshotFile) -> bool:
    """Whether the key-value store wrote the file. False if it is too damaged to tell."""
    with suppress(SnapshotInvalid):
        return _is_store_stream(read_chunks(files, file.path))
    return False


def snapshot_bytes(files: Files, file: SnapshotFile) -> int:
    """Return the approximate size of the converted file."""
    if is_store_snapshot(files, file):
        with suppress(SnapshotInvalid):
            return max(file.file_bytes, stream_bytes(read_chunks(files, file.path)))
    return file.file_bytes


def convert_snapshot(files: Files, source: SnapshotFile, target: str) -> str:
    """Write a converted, synced copy to `target`, and return the file name that it should get.

    Raises:
        SnapshotInvalid: The source is damaged.
    """
    point = convert_point(source.snapshot)
    with closing(files.open(target, create=True)) as file:
        writer = SnapshotWriter(file, SnapshotHead(source.group, source.generation, point))
        for chunk in _converted(partial(read_chunks, files, source.path)):
            writer.chunk(chunk)
        digest = writer.finish().digest
        file.sync()
    return received_name(point, digest) if source.received else snapshot_name(point)


class ConvertingImporter(Importer):
    """An `Importer` that also accepts files exported by the first release."""

    def write(
        self, path: str, group: int, generation: int, point: Callable[[Snapshot], Snapshot], skip: bytes = b""
    ) -> SnapshotFile:
        return super().write(path, group, generation, lambda source: point(convert_point(source)), skip)

    def _chunks(self, path: str) -> Iterator[bytes]:
        return _converted(partial(super()._chunks, path))
