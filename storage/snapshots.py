"""The snapshot files of a host: `<data_dir>/snapshots/<group>/<index>-<term>.snap`.

Those received from another host are called `<index>-<term>-<start of the digest>.snap`, and those that
only the log's budget or a transfer wanted `<index>-<term>-budget.snap`.

Writing and receiving both end the same way: the bytes are synced under a temporary name, then
renamed, then the folder is synced. A file with the final name is therefore whole, unless the disk
damaged it later; reading verifies every byte before it says that it is done.

Anything else in these folders is somebody else's, be it `lost+found`, a note or an editor's backup: it is
neither read nor counted nor deleted.

All of it blocks and belongs in a worker thread, but for `sink`, which syncs nothing. `OSError` comes
through as it is: whether the disk's trouble is the host's or one group's is for the engine to decide.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Final

from multiraft.errors import NO_ROOM, LaterVersion, SnapshotInvalid, StorageFull
from multiraft.interfaces import CapturedState, File, Files, SnapshotFile, SnapshotOffer
from multiraft.messages import Snapshot
from multiraft.storage.format import UnknownFormat
from multiraft.storage.snapshot_format import (
    BytesFile,
    SnapshotHead,
    SnapshotReader,
    SnapshotWriter,
    read_raw,
    read_snapshot_head,
)

__all__ = ["FileSink", "SnapshotFiles", "open_snapshot_file"]

_SUFFIX: Final = ".snap"
_BUDGET: Final = "-budget.snap"
_WRITING: Final = ".tmp"
_RECEIVING: Final = ".part"
_RAW_BYTES: Final = 256 << 10
_LISTED_GROUPS_MIN: Final = 100
"""For fewer groups, looking for each is cheaper than listing a directory that may have 100,000 names."""
_LOOK_BYTES: Final = 1 << 20
"""Written between two looks at the free room."""

_WHOLE: Final = re.compile(r"[0-9]{20}-[0-9]{20}(-[0-9a-f]{16}|-budget)?\.snap")
_UNFINISHED: Final = re.compile(r".+\.snap(\.tmp|\.[0-9a-f]{16}\.part)")
_PART: Final = re.compile(r"[0-9]{20}-[0-9]{20}\.snap\.[0-9a-f]{16}\.part")
_GROUP: Final = re.compile(r"[1-9][0-9]{0,18}")


def snapshot_name(snapshot: Snapshot) -> str:
    """Names sort like (index, term)."""
    return f"{snapshot.index:020d}-{snapshot.term:020d}{_SUFFIX}"


def budget_name(snapshot: Snapshot) -> str:
    return snapshot_name(snapshot).removesuffix(_SUFFIX) + _BUDGET


def received_name(snapshot: Snapshot, digest: bytes) -> str:
    """Names of received files. Two hosts may write the same state in different bytes. So a received file must
    not replace our own, which other hosts may know by its digest."""
    return f"{snapshot_name(snapshot).removesuffix(_SUFFIX)}-{digest.hex()[:16]}{_SUFFIX}"


def open_snapshot_file(files: Files, path: str) -> SnapshotFile:
    """Look at the head and the footer of a snapshot file; any path, any group.

    Raises: SnapshotInvalid, naming the file, when these are not those of a whole snapshot. The
        chunks are verified when they are read. LaterVersion when a later version wrote it.
    """
    try:
        with closing(files.open(path)) as file:
            return _described(path, read_snapshot_head(file))
    except FileNotFoundError:
        raise SnapshotInvalid(f"{path}: no such file") from None
    except UnknownFormat as error:
        raise LaterVersion(f"{path}: {error}") from None
    except ValueError as error:
        raise SnapshotInvalid(f"{path}: {error}") from None


class SnapshotFiles:
    """`SnapshotStore` on `Files`. Its methods may run in several threads, for different groups."""

    def __init__(self, files: Files, data_dir: str, spared_bytes: int = 0) -> None:
        """Make the folder if it is missing, and remove what a stop left unfinished.

        `spared_bytes`: free room that is not for snapshots. Of less than twice as much they get half.
        """
        self._files = files
        self._data_dir = data_dir
        self._spared_bytes = spared_bytes
        self._root = f"{data_dir}/snapshots"
        if not files.exists(self._root):
            files.make_folder(self._root)
        if not files.list(self._root):  # also after a kill between the two
            files.sync_folder(data_dir)
        self.receiving: dict[FileSink, int] = {}
        """Open sinks, and the room that each needs in all."""
        self._new: set[str] = set()
        """Folders that a power cut may take: nothing has its final name in them yet."""
        for group in self.groups():
            folder = self._folder(group)
            if not self._names(group):
                self._new.add(folder)
            for name in files.list(folder):
                if _UNFINISHED.fullmatch(name):
                    files.remove(f"{folder}/{name}")

    def groups(self) -> list[int]:
        """Groups that have a folder here."""
        found = [int(name) for name in self._files.list(self._root) if _GROUP.fullmatch(name)]
        return [group for group in found if self._is_folder(self._folder(group))]

    def files(self, group: int) -> list[SnapshotFile]:
        """Whole files of a group, newest first; damaged ones are left out.

        Raises: LaterVersion: the group may stand on a file that this version cannot read.
        """
        found = []
        for name in self._names(group):
            try:
                file = open_snapshot_file(self._files, f"{self._folder(group)}/{name}")
            except SnapshotInvalid:
                continue
            point = file.snapshot
            expected = (snapshot_name(point), received_name(point, file.digest), budget_name(point))
            if file.group == group and name in expected:
                found.append(file)
        return found

    def write(self, group: int, generation: int, snapshot: Snapshot, chunks: Iterable[bytes]) -> SnapshotFile:
        """Write `chunks` to a new file and return it when it is durable.

        Memory: about 1 MiB, or one chunk. Whatever `chunks` raises comes through, and the
        unfinished file is removed. So it is when the file does not fit, with an OSError that says so.
        """
        state = CapturedState(group, generation, snapshot, chunks)
        *_, file = self._writing(state, snapshot_name(snapshot))
        assert file is not None
        return file

    def write_for_budget(self, states: Sequence[CapturedState]) -> list[SnapshotFile | OSError]:
        """All are written before the first is synced, and renamed before the first folder is."""
        writings = [self._writing(state, budget_name(state.snapshot)) for state in states]
        results: list[SnapshotFile | OSError | None] = [None] * len(states)
        while None in results:
            for number, writing in enumerate(writings):
                if results[number] is None:
                    try:
                        results[number] = next(writing)
                    except OSError as error:
                        results[number] = error
        return [result for result in results if result is not None]

    def _writing(self, state: CapturedState, name: str) -> Iterator[SnapshotFile | None]:
        """Yields None before each sync, and at last the file."""
        folder = self._make_folder(state.group)
        yield None
        self.keep_folder(folder)
        path = f"{folder}/{name}"
        temporary = path + _WRITING
        try:
            with closing(self._files.open(temporary, create=True)) as file:
                file.truncate(0)
                writer = SnapshotWriter(file, SnapshotHead(state.group, state.generation, state.snapshot))
                for chunk in self._fitting(state.chunks):
                    writer.chunk(chunk)
                head = writer.finish()
                yield None
                file.sync()
        except BaseException:
            self._discard(temporary)
            raise
        self._files.rename(temporary, path)
        yield None
        self._files.sync_folder(folder)
        yield _described(path, head)

    def drop_outdated(self, file: SnapshotFile) -> None:
        """Not synced: a file that a power cut brings back goes at the next start."""
        assert file.for_budget or file.received
        with suppress(FileNotFoundError):
            self._files.remove(file.path)

    def exports(self) -> SnapshotFiles:
        """A second store, under `<data_dir>/diverged`, from which the host never deletes."""
        store = SnapshotFiles(self._files, f"{self._data_dir}/diverged", self._spared_bytes)
        self._files.sync_folder(self._data_dir)
        return store

    def read(self, file: SnapshotFile) -> Iterator[bytes]:
        """The chunks as they were written, but for empty ones and splits at 64 MiB.

        Raises: SnapshotInvalid, naming the file and the reason: at the first chunk that is
            damaged, or at the end when the file as a whole is not what it was. So nothing may
            be relied on before the last chunk has come.
        """
        return (
            iter(SnapshotReader(BytesFile(file.data))) if file.data else read_chunks(self._files, file.path)
        )

    def in_memory(self, data: bytes) -> SnapshotFile:
        """Raises: ValueError."""
        if type(data) is not bytes or len(data) > _RAW_BYTES:
            raise ValueError("it is not a small snapshot")
        reader = SnapshotReader(BytesFile(data))
        for _ in reader:
            pass
        head = reader.head
        return SnapshotFile(
            "", head.group, head.generation, head.snapshot, len(data), head.digest, True, data=data
        )

    def raw(self, file: SnapshotFile, offset: int) -> Iterator[bytes]:
        """The file's bytes from `offset` on, in pieces of 256 KiB.

        Raises: SnapshotInvalid when they are not what was written: at the end, and only if `offset` is 0.
        """
        try:
            with closing(BytesFile(file.data) if file.data else self._files.open(file.path)) as opened:
                yield from read_raw(opened, file.digest, offset, _RAW_BYTES)
        except ValueError as error:
            raise SnapshotInvalid(f"{file.path}: {error}") from None

    def sink(self, offer: SnapshotOffer, beside: int = 0, promised: int = 0) -> FileSink:
        """Where the bytes of `offer` go. What an earlier try left of the same file is kept.

        Raises: StorageFull when there is no room for the rest, and so many bytes `beside` it; then nothing of
            it is kept. Also when that room is `promised`, or needed by other transfers.
        """
        folder, free = self._make_folder(offer.group), self._free()
        free -= self._spared(free)
        sink = FileSink(self, self._files, folder, offer)
        missing = offer.file_bytes - sink.offset + beside
        if missing > free:
            sink.abort()
            self.drop_received(folder)
            raise StorageFull(
                f"a snapshot of group {offer.group} needs {missing >> 20} MiB more, and the disk of "
                f"{self._data_dir} has {free >> 20} MiB for it"
            )
        others = sum(size - each.offset for each, size in [*self.receiving.items()])
        if missing + others + promised > free:
            sink.abort()
            if not sink.offset:
                self.drop_parts(offer.group, offer.snapshot.index)
            raise StorageFull(
                f"other snapshots need the room on the disk of {self._data_dir}; try again later"
            )
        self.receiving[sink] = offer.file_bytes + beside
        return sink

    def drop_received(self, folder: str, but: str = "") -> None:
        """Delete what broken transfers have left, but for one path."""
        for name in self._files.list(folder):
            path = f"{folder}/{name}"
            if path != but and _UNFINISHED.fullmatch(name) and name.endswith(_RECEIVING):
                self._files.remove(path)

    def drop_parts(self, group: int, index: int) -> None:
        folder = self._folder(group)
        for name in self._files.list(folder) if self._files.exists(folder) else ():
            if _PART.fullmatch(name) and _index_of(name) <= index:
                with suppress(FileNotFoundError):  # its sink may delete it too
                    self._files.remove(f"{folder}/{name}")

    def keep_folder(self, folder: str) -> None:
        """Return when a folder would survive a power cut: before anything gets its final name there."""
        if folder in self._new:
            self._files.sync_folder(self._root)
            self._new.discard(folder)

    def prune(
        self,
        group: int,
        keep: int,
        needed: Iterable[str] = (),
        below: int = 0,
        spent: Iterable[str] = (),
        point: int = 0,
    ) -> None:
        """Delete all but the newest file and `keep` older ones, and those whose paths are `needed`.

        A newest file that stands below the index `below` is one of the older ones. Paths in `spent` go
        even if fewer than `keep` remain. The budget's files and received ones are not counted, and go if they
        stand below the index `point`.
        """
        folder, names = self._folder(group), self._names(group)
        kept = set(needed)
        outdated = [f"{folder}/{name}" for name in names if _is_temporary(name) and _index_of(name) < point]
        gone = {*spent, *outdated} - kept
        old = [name for name in names if f"{folder}/{name}" in gone]
        names = [name for name in names if name not in old and not _is_temporary(name)]
        if names and _index_of(names[0]) >= below:
            keep += 1
        old += [name for name in names[keep:] if f"{folder}/{name}" not in kept]
        for name in old:
            self._files.remove(f"{folder}/{name}")
        if old:
            self._files.sync_folder(folder)

    def remove_all(self, groups: Sequence[int]) -> None:
        """As `remove` for each. Of many groups nearly none has a directory, so one listing finds those."""
        if len(groups) >= _LISTED_GROUPS_MIN:
            names = {*self._files.list(self._root)}
            groups = [group for group in groups if str(group) in names]
        for group in groups:
            self.remove(group)

    def remove(self, group: int) -> None:
        """Delete all files of a group, and their folder unless somebody else has something in it.

        Raises: NotADirectoryError when something else has the folder's name: no snapshot could be written.
        """
        folder = self._folder(group)
        if self._files.exists(folder):
            others = False
            for name in self._files.list(folder):
                if _WHOLE.fullmatch(name) or _UNFINISHED.fullmatch(name):
                    self._files.remove(f"{folder}/{name}")
                else:
                    others = True
            # In any case: a file that a power cut brings back would be taken for one of a later group with
            # this id.
            self._files.sync_folder(folder)
            if not others:
                self._new.discard(folder)  # before it goes: who makes it again says so again
                self._files.remove(folder)
                self._files.sync_folder(self._root)

    # --- inside -----------------------------------------------------------------------------

    def _free(self) -> int:
        return self._files.room(self._data_dir)[0]

    def _spared(self, free: int) -> int:
        """How much of the free room is not for snapshots: the log needs it, or the host stops."""
        return min(self._spared_bytes, free // 2)

    def _fitting(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """`chunks`, as long as there is room. Raises: OSError."""
        free, size = self._free(), 0
        spared = self._spared(free)
        for chunk in chunks:
            size += len(chunk)
            if size > free - spared:
                raise OSError(errno.ENOSPC, "the remaining disk space is reserved")
            yield chunk
            if size >= _LOOK_BYTES:
                free, size = self._free(), 0  # others write meanwhile

    def _folder(self, group: int) -> str:
        return f"{self._root}/{group}"

    def _make_folder(self, group: int) -> str:
        folder = self._folder(group)
        if not self._files.exists(folder):
            self._files.make_folder(folder)
            self._new.add(folder)
        return folder

    def _names(self, group: int) -> list[str]:
        """Newest first."""
        folder = self._folder(group)
        if not self._files.exists(folder):
            return []
        return [name for name in reversed(self._files.list(folder)) if _WHOLE.fullmatch(name)]

    def _is_folder(self, path: str) -> bool:
        try:
            self._files.list(path)
        except (NotADirectoryError, FileNotFoundError):  # a worker may have removed its group just now
            return False
        return True

    def _discard(self, path: str) -> None:
        if self._files.exists(path):
            self._files.remove(path)


class FileSink:
    """`SnapshotSink`: a file in the making. Bytes are written as they come and verified at the end.

    Attributes:
        offset: Bytes that are here.
        file: The file, once `finish` has succeeded.
    """

    def __init__(self, store: SnapshotFiles, files: Files, folder: str, offer: SnapshotOffer) -> None:
        self.file: SnapshotFile | None = None
        self._store = store
        self._files = files
        self._folder = folder
        self._offer = offer
        # The digest in the name lets a transfer resume only the very same file.
        self._path = f"{folder}/{snapshot_name(offer.snapshot)}.{offer.digest.hex()[:16]}{_RECEIVING}"
        self._opened: File | None = files.open(self._path, create=True)
        self._alone = False
        """What was left of other files is deleted."""
        self.offset = self._opened.size()
        if self.offset > offer.file_bytes:
            self._opened.truncate(0)
            self.offset = 0

    def write(self, chunk: bytes) -> None:
        """Raises: SnapshotInvalid when more bytes come than were offered."""
        assert self._opened is not None
        if self.offset + len(chunk) > self._offer.file_bytes:
            raise SnapshotInvalid(f"{self._path}: more than the {self._offer.file_bytes} bytes offered")
        if not self._alone:
            # Each may be as large as the group's state, and leaders send their newest file.
            self._store.drop_received(self._folder, self._path)
            self._alone = True
        try:
            self._opened.write(self.offset, chunk)
        except OSError as error:
            if error.errno in NO_ROOM:
                self._drop()  # or it would keep the disk full, for all groups
            raise
        self.offset += len(chunk)

    def finish(self) -> None:
        """Verify the whole file, sync it and give it its name.

        Raises: SnapshotInvalid; then nothing of it is kept.
        """
        assert self._opened is not None
        try:
            head = self._verify(self._opened)
        except ValueError as error:
            self._drop()
            raise SnapshotInvalid(f"{self._path}: {error}") from None
        try:
            self._opened.sync()
        except OSError:
            # After a failed sync the system may count pages as written that are not: a second
            # one would succeed and prove nothing. So nothing of this may be gone on with.
            self._drop()
            raise
        self.abort()
        self._store.keep_folder(self._folder)
        path = f"{self._folder}/{received_name(self._offer.snapshot, head.digest)}"
        self._files.rename(self._path, path)
        self._files.sync_folder(self._folder)
        self.file = _described(path, head)

    def abort(self) -> None:
        """Close the file; what was written stays for a resume, until the host is started again."""
        self._store.receiving.pop(self, None)
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    def _drop(self) -> None:
        self.abort()
        self._files.remove(self._path)

    def _verify(self, file: File) -> SnapshotHead:
        offer = self._offer
        if self.offset != offer.file_bytes:
            raise ValueError(f"{self.offset} bytes came instead of {offer.file_bytes}")
        reader = SnapshotReader(file)
        for _ in reader:
            pass
        head = reader.head
        if head.digest != offer.digest:
            raise ValueError("it is not the file that was offered")
        if (head.group, head.generation) != (offer.group, offer.generation):
            raise ValueError(f"it is of group {head.group}, generation {head.generation}")
        if (head.snapshot.index, head.snapshot.term) != (offer.snapshot.index, offer.snapshot.term):
            raise ValueError(f"it stands at index {head.snapshot.index}, term {head.snapshot.term}")
        return head


def read_chunks(files: Files, path: str) -> Iterator[bytes]:
    """Raises: SnapshotInvalid, at the latest after the last chunk."""
    try:
        with closing(files.open(path)) as file:
            yield from SnapshotReader(file)
    except FileNotFoundError:
        raise SnapshotInvalid(f"{path}: no such file") from None
    except ValueError as error:
        raise SnapshotInvalid(f"{path}: {error}") from None


def _is_temporary(name: str) -> bool:
    return name.count("-") > 1


def _index_of(name: str) -> int:
    return int(name.partition("-")[0])


def _described(path: str, head: SnapshotHead) -> SnapshotFile:
    received = path.endswith(received_name(head.snapshot, head.digest))
    return SnapshotFile(
        path,
        head.group,
        head.generation,
        head.snapshot,
        head.file_bytes,
        head.digest,
        received,
        path.endswith(_BUDGET),
    )
