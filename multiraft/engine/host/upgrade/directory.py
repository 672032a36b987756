"""Migrates a data directory of the first release, as one transaction.

1. Stage: converted copies are written and synced beside the originals, as `<name>.upgrade`. The first release
   can still run here, so copies left by an earlier attempt are stale and are deleted.
2. Commit: `host.json` is replaced by a journal of renames and removals. No older release starts on that.
3. Install: the journal is carried out, which can be repeated, and the converted `host.json` replaces it.

Files are renamed within their directories only, because `wal` and `snapshots` may be separate volumes.
"""

from __future__ import annotations

import json
import os
import secrets
from contextlib import closing, suppress
from typing import Any, Final

import attrs

from multiraft.config import HostConfig
from multiraft.engine.host.identity import NAME as IDENTITY
from multiraft.engine.host.replace import damaged, read_file, replace_file
from multiraft.engine.host.tombstones import NAME as TOMBSTONES
from multiraft.engine.host.upgrade.log import converted_records, log_bytes, write_segments
from multiraft.engine.host.upgrade.records import convert_meta, convert_point
from multiraft.engine.host.upgrade.snapshots import convert_snapshot, is_store_snapshot, snapshot_bytes
from multiraft.engine.host.upgrade.store import convert_database, database_bytes, is_store_database
from multiraft.errors import ClusterMismatch, MultiraftError, SnapshotInvalid, StorageFailed, StorageFull
from multiraft.interfaces import Files, SnapshotFile
from multiraft.logs import get_logger
from multiraft.storage.batch import Groups
from multiraft.storage.files import storage_error
from multiraft.storage.reached import Reached
from multiraft.storage.segment import sequence_of
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.store import read_log, wal_folder

STAGED: Final = ".upgrade"
_JOURNAL_FORMAT: Final = 2
_SQLITE: Final = "kv.sqlite3"
_SQLITE_FILES: Final = (_SQLITE, f"{_SQLITE}-wal", f"{_SQLITE}-shm")
_ROCKSDB: Final = "kv"
_BLOCK_BYTES: Final = 4096

log = get_logger("multiraft")


@attrs.define
class _Journal:
    """Paths are relative to the data directory, which may be moved before the next start."""

    identity: dict[str, Any] | None
    renames: dict[str, str] = attrs.field(factory=dict)
    removals: list[str] = attrs.field(factory=list)


def upgrade_directory(files: Files, data_dir: str, config: HostConfig) -> None:
    """Migrate `data_dir` if the first release wrote it, or finish an interrupted migration. Blocks.

    Raises:
        StorageFull: The converted copies do not fit; the directory keeps its old format.
        ClusterMismatch, CorruptRecord, DataDirInUse, StorageFailed: As for `open_host`.
    """
    try:
        if _read_journal(files, data_dir) is None:
            return
        unlock = files.lock(f"{data_dir}/lock")
        try:
            # Read again under the lock: another process may have migrated the directory meanwhile.
            journal = _read_journal(files, data_dir)
            if journal is None:
                return
            if not journal.renames:
                if not _Staging(files, data_dir, config, journal).run():
                    return
                values = {"format": _JOURNAL_FORMAT, "upgrade": attrs.asdict(journal)}
                replace_file(files, data_dir, IDENTITY, json.dumps(values).encode())
            _install(files, data_dir, journal)
        finally:
            unlock()
    except OSError as error:
        raise storage_error(error, f"opening {data_dir}") from error
    log.info("migrated the data directory", data_dir=data_dir)


def _read_journal(files: Files, data_dir: str) -> _Journal | None:
    """Return the committed journal, or an empty one if a migration may be needed, or None."""
    data = read_file(files, f"{data_dir}/{IDENTITY}")
    if data is None:  # only the log can tell
        return _Journal(None) if _segments(files, data_dir) else None
    with suppress(ValueError):  # damage is reported when the identity is read
        match json.loads(data):
            case {"upgrade": {"identity": identity, "renames": dict(renames), "removals": list(removals)}}:
                return _Journal(identity, renames, removals)
            case {"cluster_id": str(), "host_id": int(), "epoch": int(), **more} as identity if not more:
                return _Journal(identity)
    return None


def _segments(files: Files, data_dir: str) -> list[int]:
    folder = wal_folder(data_dir)
    names = files.list(folder) if files.exists(folder) else []
    return [sequence for name in names if (sequence := sequence_of(name)) is not None]


def _install(files: Files, data_dir: str, journal: _Journal) -> None:
    # The process that wrote the journal may have died before syncing it. No rename may outlive it.
    files.sync_folder(data_dir)
    for source, target in journal.renames.items():
        if files.exists(f"{data_dir}/{source}"):
            files.rename(f"{data_dir}/{source}", f"{data_dir}/{target}")
    for name in journal.removals:
        if files.exists(f"{data_dir}/{name}"):
            files.remove(f"{data_dir}/{name}")
    _sync_folders(files, data_dir, journal)  # before the journal goes: nothing would repeat a lost rename
    if journal.identity is None:
        files.remove(f"{data_dir}/{IDENTITY}")
        files.sync_folder(data_dir)
    else:
        identity = {"format": 1, **journal.identity, "promise_us": 0}
        replace_file(files, data_dir, IDENTITY, json.dumps(identity).encode())


def _sync_folders(files: Files, data_dir: str, journal: _Journal) -> None:
    for folder in sorted({os.path.dirname(f"{data_dir}/{name}") for name in (IDENTITY, *journal.renames)}):
        files.sync_folder(folder)


class _Staging:
    """Writes the converted copies and lists them in the journal."""

    def __init__(self, files: Files, data_dir: str, config: HostConfig, journal: _Journal) -> None:
        self._files = files
        self._dir = data_dir
        self._config = config
        self._journal = journal
        self._sqlite = f"{data_dir}/{_SQLITE}"

    def run(self) -> bool:
        """Return True when all copies are durable, or False if there is nothing to migrate."""
        files, config, identity = self._files, self._config, self._journal.identity
        if identity is not None and identity["cluster_id"] != config.cluster_id:
            raise ClusterMismatch(
                f"{self._dir} belongs to a host of cluster {identity['cluster_id']!r}, "
                f"not {config.cluster_id!r}"
            )
        files.make_folder(wal_folder(self._dir))
        shelf, groups, _, repaired = read_log(
            files, self._dir, 0, config.segment_bytes, config.recovery, Reached(), secrets.randbelow
        )
        with closing(shelf):
            if repaired is not None:
                log.error("salvaged the log", groups_damaged=len(repaired.damaged), backup=repaired.backup)
            is_old = [convert_meta(each.meta) != each.meta for each in groups.values() if each.meta]
            if identity is None and not any(is_old):
                return False
            # Before the first release fails on a newer directory, it rewrites host.json and creates an empty
            # SQLite file. Nothing else is old then, and commands must not be converted twice.
            if all(is_old):
                self._stage_or_discard(groups)
            elif self._has_database() and not database_bytes(self._sqlite):
                self._journal.removals += _SQLITE_FILES
        return True

    def _has_database(self) -> bool:
        return self._files.exists(self._sqlite) and is_store_database(self._sqlite)

    def _stage_or_discard(self, groups: Groups) -> None:
        log.info("migrating a data directory of release 4801187", data_dir=self._dir, groups=len(groups))
        snapshots = SnapshotFiles(self._files, self._dir)
        found = [file for group in snapshots.groups() for file in snapshots.files(group)]
        self._discard(snapshots)
        try:
            self._stage(groups, [file for file in found if convert_point(file.snapshot) != file.snapshot])
        except (OSError, MultiraftError):
            with suppress(OSError):
                self._discard(snapshots)
            raise

    def _stage(self, groups: Groups, snapshots: list[SnapshotFile]) -> None:
        files = self._files
        has_database = self._has_database()
        self._check_space(groups, snapshots, database_bytes(self._sqlite) if has_database else 0)
        self._stage_tombstones()
        if has_database:
            self._stage_database()
        for file in snapshots:
            self._stage_snapshot(file)
        is_store = has_database or any(is_store_snapshot(files, file) for file in snapshots)
        for name in write_segments(
            files,
            wal_folder(self._dir),
            converted_records(groups.values(), is_store=is_store),
            start=max(_segments(files, self._dir), default=0) + 1,
            segment_bytes=self._config.segment_bytes,
            suffix=STAGED,
        ):
            self._journal.renames[f"wal/{name}{STAGED}"] = f"wal/{name}"
        _sync_folders(
            files, self._dir, self._journal
        )  # before the commit: a missing copy counts as installed

    def _check_space(self, groups: Groups, snapshots: list[SnapshotFile], database: int) -> None:
        needs = {
            self._dir: database + 2 * _BLOCK_BYTES,
            # The host starts a new segment when it opens.
            wal_folder(self._dir): log_bytes(groups.values()) + self._config.segment_bytes,
            f"{self._dir}/snapshots": sum(snapshot_bytes(self._files, s) + _BLOCK_BYTES for s in snapshots),
        }
        disks = {folder: self._files.room(folder) for folder in needs}
        for folder, (free, capacity) in disks.items():
            # Directories with the same capacity are assumed to share a disk.
            needed = sum(size for other, size in needs.items() if disks[other][1] == capacity)
            if free < needed:
                raise StorageFull(
                    f"migrating this data directory from release 4801187 needs {needed / 2**20:,.1f} MiB on "
                    f"the disk of {folder}, which has {free / 2**20:,.1f} MiB free. Nothing was converted: "
                    "free some space and start again"
                )

    def _stage_tombstones(self) -> None:
        path = f"{self._dir}/{TOMBSTONES}"
        data = read_file(self._files, path)
        try:
            members = {} if data is None else json.loads(data.partition(b"\n")[0])
            if "format" in members:
                return
            members = {int(group): [int(each) for each in ids] for group, ids in members.items()}
        except (ValueError, TypeError, AttributeError) as error:
            raise damaged(path, error) from None
        with closing(self._files.open(path + STAGED, create=True)) as file:
            file.write(0, json.dumps({"format": 1, "members": members}).encode())
            file.sync()
        self._journal.renames[TOMBSTONES + STAGED] = TOMBSTONES

    def _stage_database(self) -> None:
        target = f"{self._dir}/{_ROCKSDB}"
        if self._files.exists(target):
            raise StorageFailed(f"cannot convert {self._sqlite}: {target} exists; move it away")
        convert_database(self._sqlite, target + STAGED)
        for name in self._files.list(target + STAGED):  # RocksDB does not sync rocksdict's own file
            with closing(self._files.open(f"{target}{STAGED}/{name}")) as file:
                file.sync()
        self._files.sync_folder(target + STAGED)
        self._journal.renames[_ROCKSDB + STAGED] = _ROCKSDB
        self._journal.removals += _SQLITE_FILES

    def _stage_snapshot(self, file: SnapshotFile) -> None:
        old = os.path.relpath(file.path, self._dir)
        try:
            new = f"{os.path.dirname(old)}/{convert_snapshot(self._files, file, file.path + STAGED)}"
        except SnapshotInvalid as error:
            # Only its own group can miss it, so it does not keep the host from starting.
            log.warning("a damaged snapshot is set aside", path=f"{file.path}.damaged", reason=str(error))
            self._files.remove(file.path + STAGED)
            self._journal.renames[old] = f"{old}.damaged"
            return
        self._journal.renames[old + STAGED] = new
        if new != old:  # a received file is named after its digest
            self._journal.removals.append(old)

    def _discard(self, snapshots: SnapshotFiles) -> None:
        files, database = self._files, f"{self._dir}/{_ROCKSDB}{STAGED}"
        folders = [wal_folder(self._dir), *(f"{self._dir}/snapshots/{each}" for each in snapshots.groups())]
        paths = [f"{each}/{name}" for each in folders for name in files.list(each) if name.endswith(STAGED)]
        if files.exists(database):
            paths += [f"{database}/{name}" for name in files.list(database)]
        for path in (*paths, database, f"{self._dir}/{TOMBSTONES}{STAGED}"):
            if files.exists(path):
                files.remove(path)
