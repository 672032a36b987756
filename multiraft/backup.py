"""The directory of a backup: a file for each group, named by its id, and a list of them.

A consistent backup of a database has a manifest. Snapshots that were copied group by group have an index.

`BackupWriter` has three sources: `ranges/backup/copy.py` (a database), `cli/range_backup.py` (ranges) and
`cli/backup.py` (one host's groups). Verifying needs the snapshot format, and is in `host/saved.py`.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import attrs

from multiraft.errors import ConfigError
from multiraft.label import FILE, MACHINES, Label, read_label, write_label
from multiraft.runtime import system
from multiraft.runtime.forks import Descriptor, close_on_fork
from multiraft.runtime.text_files import read_text
from multiraft.types import KeyRange

SUFFIX: Final = ".snap"
INDEX: Final = "groups.json"
INDEX_FORMAT: Final = 1
INCREMENT_SUFFIX: Final = ".delta"
MANIFEST: Final = "manifest.json"
MANIFEST_FORMAT: Final = 1
UNFINISHED: Final = "unfinished"
"""Names the cluster that an incomplete backup of ranges is of."""
SOURCES: Final = "sources.json"
"""Lists the hosts that `multiraft backup` has asked. A restore does not need it."""
STAGING: Final = "restoring"
"""In a data directory, until a restore has finished. An increment is merged with its bases there."""
RECEIPTS_MARK: Final = b"\x00multiraft receipts\x00\x9d\x41\xe7\x01"
"""Begins each snapshot chunk with receipts. These come before the machine's own chunks."""
CLIENT_CALL: Final = "backup-client"
"""The call by which the admin API hands a backup's requests to the database on its host."""
_RANGE_FILE: Final = re.compile(rf"[0-9]+(\{SUFFIX}|\{INCREMENT_SUFFIX})(\.part)?")


@attrs.frozen
class SavedRange:
    """A range at the moment of a backup, and the size and digest of its file."""

    group: int
    start: bytes
    end: bytes | None
    mark: int
    time: int
    mixed: bool
    uuid_horizon: int
    size: int = 0
    digest: bytes = b""

    @property
    def keys(self) -> KeyRange:
        return KeyRange(self.start, self.end)


@attrs.frozen
class Manifest:
    """`base` is the path of an increment's base, relative to the increment. `ranges` are in key order."""

    id: str
    created: str
    base: str | None = None
    base_id: str | None = None
    ranges: Sequence[SavedRange] = ()

    def file(self, folder: Path, saved: SavedRange) -> Path:
        return folder / f"{saved.group}{SUFFIX if self.base is None else INCREMENT_SUFFIX}"


def _encode(fields: dict[str, object]) -> bytes:
    checksum = sha256(json.dumps(fields, default=bytes.hex).encode()).hexdigest()
    return json.dumps(fields | {"sha256": checksum}, default=bytes.hex, indent=1).encode()


def write_manifest(folder: Path, manifest: Manifest) -> None:
    """Complete a backup whose files are synced."""
    system.sync_directory(folder)  # the names of the files must be durable before the manifest's
    data = _encode({"format": MANIFEST_FORMAT, **attrs.asdict(manifest)})
    system.write_file(folder / MANIFEST, BytesIO(data), folder / f"{MANIFEST}.part")
    system.sync_name(folder)


def read_manifest(folder: Path) -> Manifest | None:
    """Return None if there is none. Raises: ConfigError."""
    path = folder / MANIFEST
    try:
        fields = json.loads(data := path.read_bytes())
        if fields["format"] > MANIFEST_FORMAT:
            raise ConfigError("backup", f"{path} was written by a later version")
        del fields["sha256"]
        if _encode(fields) != data:
            raise ConfigError("backup", f"{path} is damaged: its checksum does not match")
        del fields["format"]
        for each in fields["ranges"]:
            each.update({name: bytes.fromhex(value) for name, value in each.items() if type(value) is str})
        ranges = [SavedRange(**each) for each in fields["ranges"]]
        return Manifest(**fields | {"id": bytes.fromhex(fields["id"]).hex(), "ranges": ranges})
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise ConfigError("backup", f"cannot read {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ConfigError("backup", f"{path} is damaged: {error}") from None


def read_chain(folder: Path) -> list[tuple[Path, Manifest]]:
    """Return a backup and its bases, newest first. Raises: ConfigError."""
    manifest = read_manifest(folder)
    if manifest is None:
        raise ConfigError(
            "backup", f"{folder / MANIFEST} is missing: the backup is absent, incomplete or per-group"
        )
    chain = {folder.resolve(): manifest}
    while manifest.base is not None:
        base = (folder.resolve() / manifest.base).resolve()
        found = read_manifest(base)
        if found is None:
            raise ConfigError("backup", f"the base of {folder} is missing: there is no {base / MANIFEST}")
        if found.id != manifest.base_id or base in chain:
            raise ConfigError("backup", f"{base} has another backup than the one that {folder} is based on")
        folder, manifest = base, found
        chain[folder] = manifest
    return [*chain.items()]


@attrs.frozen
class BackupIndex:
    """What a backup must contain. Nothing else shows that a group without a key range is missing."""

    groups: frozenset[int] = frozenset()
    all_keys: bool = False
    """The groups belong to a cluster, so their ranges must cover every key."""

    def encode(self) -> bytes:
        return json.dumps(
            {"format": INDEX_FORMAT, "groups": sorted(self.groups), "all_keys": self.all_keys}
        ).encode()


def read_index(folder: Path) -> BackupIndex | None:
    """Return None for a backup without an index, as earlier releases wrote them. Raises: ConfigError."""
    path = folder / INDEX
    if not path.exists():
        return None
    text = read_text(path, "backup")
    try:
        found = json.loads(text)
        if found["format"] <= INDEX_FORMAT:
            return BackupIndex(frozenset(map(int, found["groups"])), bool(found["all_keys"]))
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError("backup", f"{path} is damaged: {error!r}") from None
    raise ConfigError("backup", f"{path} was written by a later version")


def file_of(folder: Path, group_id: int) -> Path:
    return folder / f"{group_id}{SUFFIX}"


def range_files(folder: Path) -> list[Path]:
    """The files that a backup may have written, finished or not."""
    return [file for file in folder.glob("*") if _RANGE_FILE.fullmatch(file.name)]


def groups_in(folder: str | os.PathLike[str]) -> dict[int, Path]:
    """The files, by group. Blocks on the disk.

    Raises:
        ConfigError: There are none.
    """
    found = {
        int(file.stem): file.absolute()
        for file in Path(folder).glob(f"*{SUFFIX}")
        if file.stem.isascii() and file.stem.isdecimal()
    }
    if not found and (manifest := read_manifest(Path(folder))) is not None:
        for file in (manifest.file(Path(folder), each) for each in manifest.ranges):
            if not file.exists():
                raise ConfigError("restore", f"{file} is missing")
    if not found and any(Path(folder).glob(f"*{INCREMENT_SUFFIX}")):
        reason = "is an incremental backup, which only a database with an empty data directory can restore"
        raise ConfigError("restore", f"{os.fspath(folder)} {reason}")
    if not found:
        raise ConfigError("restore", f"{os.fspath(folder)} has no backup in it")
    return dict(sorted(found.items()))


def extend_index(folder: Path, ids: Iterable[int], *, all_keys: bool = False) -> None:
    old = read_index(folder) or BackupIndex()
    # The backups of several hosts may run at once. Each lists at least its own groups.
    new = BackupIndex(old.groups.union(ids), old.all_keys or all_keys)
    if new != old:
        system.write_file(folder / INDEX, BytesIO(new.encode()))


def list_expected(folder: Path, ids: Iterable[int]) -> None:
    """Have the index demand all groups of a cluster, so that a backup of some hosts does not pass for whole.

    It forgets groups without a file that were merged or dropped since an earlier host's run.
    """
    old = read_index(folder) or BackupIndex()
    new = BackupIndex(frozenset([*groups_in(folder), *ids]), old.all_keys)
    if new != old:
        system.write_file(folder / INDEX, BytesIO(new.encode()))


class BackupWriter:
    """Changes the directory of a backup. Its methods block, and raise OSError.

    It holds a lock until `close`: the files of a running backup must not be taken for an interrupted one's.

    Raises:
        BlockingIOError: Without `wait`, if another backup is running.
    """

    def __init__(self, folder: Path, *, shared: bool = False, wait: bool = True) -> None:
        self.folder, self._lock = folder, close_on_fork(Descriptor(os.open(folder, os.O_RDONLY)))
        mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        try:
            fcntl.flock(self._lock.number, mode if wait else mode | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise
        except OSError:
            pass  # network file systems may not lock directories; a manifest's digests reveal a collision

    def close(self) -> None:
        self._lock.close()

    def discard(self, files: Iterable[Path]) -> None:
        """Remove the files, label and sources that an interrupted or partly deleted backup has left."""
        for file in (*files, self.folder / FILE, self.folder / SOURCES):
            file.unlink(missing_ok=True)

    def staging(self) -> TemporaryDirectory[str]:
        """For files that are not yet known to fit the backup."""
        return TemporaryDirectory(prefix="adding-", dir=self.folder)

    def save_label(self, label: Label | None) -> None:
        """Before the snapshots, or they could be restored without it. A plain database needs none."""
        if not range_files(self.folder):
            self.discard(())
        if label is not None and (
            label.layer == MACHINES or label.application or label.settings or label.restored
        ):
            write_label(self.folder, label.extended(read_label(self.folder) or label))

    def add_groups(self, staged: Mapping[int, Path], label: Label | None) -> None:
        """Move snapshots into a complete backup, which is restorable after each step."""
        self.save_label(label)
        self._move_in(staged)  # the files must be durable before the index demands them
        extend_index(self.folder, groups_in(self.folder))

    def unfinished_by(self) -> bytes | None:
        """The identity of the cluster whose backup was begun here, and has not ended."""
        source = self.folder / UNFINISHED
        return source.read_bytes() if source.exists() else None

    def begin_ranges(self, cluster: bytes) -> None:
        system.write_file(self.folder / UNFINISHED, BytesIO(cluster))

    def add_ranges(
        self, staged: Mapping[int, Path], label: Label | None, index: BackupIndex, cluster: bytes
    ) -> None:
        """Move snapshots into an incomplete backup of `cluster`. `index` also lists failed ranges."""
        if staged:  # the index first, so that a backup that lacks a file is recognised as incomplete
            self.begin_ranges(cluster)
            self.save_label(label)
            system.write_file(self.folder / INDEX, BytesIO(index.encode()))
        self._move_in(staged)

    def finish_ranges(self) -> None:
        (self.folder / UNFINISHED).unlink(missing_ok=True)

    def _move_in(self, staged: Mapping[int, Path]) -> None:
        for group, file in staged.items():
            file.rename(file_of(self.folder, group))
        system.sync_directory(self.folder)
