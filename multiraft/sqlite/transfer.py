"""A client's files for `Tenant.dump` and `Tenant.load`. All of this blocks, and none of it needs a host."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Final

from multiraft.backup import BackupIndex, groups_in, read_index
from multiraft.database_errors import Abort
from multiraft.engine.host.saved import saved_heads, state_chunks
from multiraft.errors import ConfigError, SnapshotInvalid
from multiraft.runtime import system
from multiraft.sqlite import rules
from multiraft.sqlite.connection import PAGE_BYTES
from multiraft.sqlite.files import APPLICATION_ID
from multiraft.sqlite.indexes import COMPUTED_INDEXES
from multiraft.sqlite.notes import APPLICATION
from multiraft.sqlite.text import quoted
from multiraft.sqlite.uploads import PARTS, why_unfit

HEADER_BYTES: Final = 100
UNSAFE: Final = "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA secure_delete = OFF;"
"""For a scratch file."""
STATISTICS: Final = tuple(f"sqlite_stat{number}" for number in (1, 2, 3, 4))


def check_target(path: Path) -> None:
    """SQLite would apply the journal of the old file to the new one. Raises: OSError."""
    if not path.parent.is_dir():
        raise FileNotFoundError(f"there is no directory {path.parent}")
    if path.is_dir():
        raise IsADirectoryError(f"{path} is a directory: name a file")
    for journal in (Path(f"{path}-wal"), Path(f"{path}-journal")):
        if journal.exists():
            raise FileExistsError(f"{journal} exists, so {path.name} may be in use: dump to another file")


def write_dump(snapshot: Path, path: Path) -> None:
    """Make an ordinary file of a snapshot, which is in a scratch directory beside `path`."""
    unpacked, compact = snapshot.with_name("unpacked"), snapshot.with_name("compact")
    _unpack(snapshot, unpacked)
    snapshot.unlink()
    with closing(sqlite3.connect(unpacked.as_uri(), uri=True, isolation_level=None)) as db:
        _strip(db, keeps_receipts=False)
        _copy(db, compact)
    with compact.open("rb") as file:  # first, or a power cut could leave neither this dump nor the last
        system.sync_all(file.fileno())
    check_target(path)
    if path.exists():
        shutil.copymode(path, compact)
    compact.replace(path)
    system.sync_directory(path.parent)


def prepare_load(source: Path, key: bytes, scratch: Path) -> Path:
    """Check a SQLite file or the tenant in a backup, and return a copy as the hosts take it.

    Raises:
        Abort: It is damaged, or has what no tenant may have.
    """
    copy, readable = scratch / "copy", source
    try:
        if source.is_dir():
            _unpack(_snapshot_in(source, key), readable := scratch / "unpacked")
        with closing(_opened(readable)) as db:
            outdated = _check_intact(db, readable)  # of the source: copying might skip a damaged part
            db.executescript(f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = NONE")
            _copy(db, copy)
        with closing(sqlite3.connect(copy, isolation_level=None)) as db:
            # The writes since a backup are gone, so their idempotency keys must work again.
            _strip(db, keeps_receipts=readable != source)
            if (reason := why_unfit(db)) is not None:
                raise sqlite3.DatabaseError(reason)
            for index in outdated:  # hosts do that too, once all are upgraded
                db.execute(f"REINDEX main.{quoted(index)}")
    except (sqlite3.Error, SnapshotInvalid, UnicodeDecodeError) as error:
        raise Abort(f"{source} cannot be loaded: {error}") from None
    return copy


def _snapshot_in(backup: Path, key: bytes) -> Path:
    files = groups_in(backup)
    heads = saved_heads(files)
    for group, (_, saved) in heads.items():
        if saved.key_range is not None and (saved.key_range.start, saved.key_range.end) == (key, key + b"\0"):
            return files[group]
    unreadable = (files.keys() | (read_index(backup) or BackupIndex()).groups) - heads.keys()
    unless = f", unless it is in the missing or damaged {min(unreadable)}.snap" if unreadable else ""
    raise ConfigError("backup", f"{backup} has no tenant {key.decode()!r}{unless}")


def _unpack(snapshot: Path, path: Path) -> None:
    with path.open("wb") as file:
        file.writelines(state_chunks(snapshot))


def _opened(path: Path) -> sqlite3.Connection:
    if path.stat().st_size < HEADER_BYTES:  # SQLite takes an empty file for an empty database
        raise sqlite3.DatabaseError("file is not a database")
    # In WAL mode even a reader creates files, and only a writer removes them again.
    if Path(f"{path}-wal").exists():
        options = "mode=ro"
    elif os.access(path.parent, os.W_OK):
        options = "mode=rw"
    else:  # SQLite refuses a file that needs its journal, unless it is told that the file is immutable
        options = "mode=ro" if Path(f"{path}-journal").exists() else "immutable=1"
    return sqlite3.connect(f"{path.as_uri()}?{options}", uri=True, isolation_level=None)


def _check_intact(db: sqlite3.Connection, path: Path) -> list[str]:
    """Returns the indexes to rebuild: the SQLite that wrote them may have rounded or formatted otherwise."""
    db.execute("PRAGMA ignore_check_constraints = ON")
    outdated = set[str]()
    computed = db.execute(COMPUTED_INDEXES).fetchall()
    for (finding,) in db.execute(f"PRAGMA integrity_check({1 << 30})"):
        if not rules.is_damage(finding):
            continue
        named = {
            index
            for index, is_partial in computed
            if (finding.endswith(f" index {index}") or finding.startswith(f"index {index} stores "))
            and (is_partial or not finding.startswith("wrong # of entries"))
        }
        if finding.startswith("***") or not named:
            raise sqlite3.DatabaseError(f"it is damaged: {finding:.300}")
        outdated |= named
    [(page_bytes,)] = db.execute("PRAGMA page_size")
    if path.stat().st_size % page_bytes:  # SQLite would read zeros for the rest
        raise sqlite3.DatabaseError("it is truncated")
    return sorted(outdated)


def _copy(db: sqlite3.Connection, path: Path) -> None:
    """Unlike VACUUM, this keeps all rowids. `db` must take URIs, which can name any path."""
    db.execute("VACUUM INTO ?", [path.as_uri()])
    with closing(sqlite3.connect(path)) as copy:
        names = "SELECT name FROM sqlite_master"
        if lost := {*db.execute(names)} - {*copy.execute(names)}:
            raise sqlite3.DatabaseError(f"SQLite cannot copy {min(lost)[0]}: was its definition edited?")


def _strip(db: sqlite3.Connection, *, keeps_receipts: bool) -> None:
    """Remove a replica's own tables, and statistics, with which replicas could choose different plans."""
    db.executescript(UNSAFE + "".join(f"DROP TABLE IF EXISTS {each};" for each in STATISTICS))
    if db.execute("PRAGMA application_id").fetchone() == (APPLICATION_ID,):
        noted = db.execute("SELECT data FROM multiraft_receipts WHERE id = ?", [APPLICATION]).fetchall()
        db.execute(f"PRAGMA application_id = {noted[0][0] if noted else 0:d}")
        receipts = "DROP INDEX multiraft_expiry" if keeps_receipts else "DROP TABLE multiraft_receipts"
        db.executescript(f"DROP TABLE multiraft_state; DROP TABLE IF EXISTS {PARTS}; {receipts}")
