"""Prepares a backup for the first start of a new cluster. All of it blocks."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from multiraft.backup import STAGING, read_manifest
from multiraft.cluster.bootstrap.origin import restored_from
from multiraft.engine.host.open import locked
from multiraft.engine.host.saved import label_of_backup, why_incomplete
from multiraft.errors import ConfigError
from multiraft.label import write_label
from multiraft.ranges.backup.chain import Chain
from multiraft.runtime.system import sync_directory


def stage(backup: str | None, data_dir: str) -> str | None:
    """Verify a backup before anything is written, and return the full backup to restore from.

    A host that has run before does not need its backup any more: see `check_origin`.

    Raises:
        ConfigError: Names what is missing or damaged.
    """
    staging = Path(data_dir, STAGING)
    if backup is None:
        if os.path.exists(staging):
            raise ConfigError("restore", f"a restore into {data_dir} was interrupted; start it again")
        return None
    if os.path.exists(Path(data_dir, "host.json")) and not staging.exists():
        return backup
    folder = Path(backup)
    if (reason := why_incomplete(folder, all_keys=True)) is not None:
        raise ConfigError("restore", reason)
    manifest = read_manifest(folder)
    name = "groups" if manifest is None else manifest.id
    try:
        if any(each.name != name for each in staging.glob("*")):
            raise ConfigError("restore", f"{data_dir} has a part of another backup; use an empty directory")
        staging.parent.mkdir(0o700, parents=True, exist_ok=True)
        (staging / name).mkdir(0o700, parents=True, exist_ok=True)
        if manifest is None or manifest.base is None:
            return backup
        with locked(data_dir):  # another start may be writing the same files
            if read_manifest(staging / name) is None:
                write_label(staging / name, restored_from(label_of_backup(folder), backup))
                Chain(folder).write_full(staging / name)
    except OSError as error:
        raise ConfigError("restore", f"cannot write to {staging}: {error}") from error
    return str(staging / name)


def unstage(data_dir: str) -> None:
    if os.path.exists(staging := Path(data_dir, STAGING)):
        shutil.rmtree(staging)
        sync_directory(staging.parent)
