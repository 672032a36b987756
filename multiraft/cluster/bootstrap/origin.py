"""A host that is given a backup serves that backup's cluster, or refuses to start. All of it blocks.

A service file keeps its `--restore`, so the option alone does not say that anything is to be restored. The
label names the backup that the data has come from.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import attrs

from multiraft.backup import groups_in, read_manifest
from multiraft.engine.groups.group import Group
from multiraft.engine.host.saved import label_of_backup, saved_heads, why_incomplete
from multiraft.errors import ConfigError
from multiraft.label import Label
from multiraft.logs import get_logger
from multiraft.types import Role

HEAD_BYTES: Final = 4096
"""The head of a snapshot file has the digest of its content."""


log = get_logger("multiraft.cluster")


def _id_of(backup: str) -> str:
    """The same for a copy of the backup. Empty if it cannot be read."""
    with suppress(ConfigError, OSError):
        if (manifest := read_manifest(Path(backup))) is not None:
            return manifest.id
        digest = sha256()
        for path in groups_in(backup).values():
            with path.open("rb") as file:
                digest.update(file.read(HEAD_BYTES))
        return digest.hexdigest()
    return ""


def restored_from(label: Label, backup: str) -> Label:
    """`label` is the backup's. A copy that was merged with its bases already names the increment's path."""
    id_ = _id_of(backup)
    if label.restored and label.restored[0] == id_:
        return label
    return attrs.evolve(label, restored=(id_, os.path.abspath(backup)))


def check_origin(label: Label, backup: str, data_dir: str, groups: Sequence[Group]) -> Label:
    """For a host that has data. Returns its label.

    Args:
        groups: The ranges on this host.

    Raises: ConfigError.
    """
    if label.restored is None and _may_be_restored(groups, backup):
        log.warning(
            "the backup is not restored: this host's data is taken to have come from it", backup=backup
        )
        return restored_from(label, backup)
    if label.restored:
        id_, path = label.restored
        if id_ == _id_of(backup) or (path == os.path.abspath(backup) and _is_gone(backup, id_)):
            return label
    source = f"from another backup, which was at {label.restored[1]}" if label.restored else "of its own"
    raise ConfigError(
        "restore",
        f"{backup} was not restored, because {data_dir} has data {source}. Use an empty data directory to "
        "restore it, or remove the option to go on with this data",
    )


def _may_be_restored(groups: Sequence[Group], backup: str) -> bool:
    """Labels of 0.7 name no backup. A restore removes the members of each group, and begins a generation."""
    with suppress(ConfigError, OSError):
        saved = {generation for generation, _ in saved_heads(groups_in(backup)).values()}
        if any(each.generation in saved for each in groups):
            return False
    return not groups or any(
        group.spent or any(each.role is Role.REMOVED for each in group.members.values())
        for group in (each.membership for each in groups)
    )


def _is_gone(backup: str, id_: str) -> bool:
    """Whether it was deleted, or has given way to a backup of the cluster that was restored from it."""
    try:
        if why_incomplete(Path(backup)) is not None:
            return True
        return id_ in (label_of_backup(Path(backup)).restored or ())
    except ConfigError:
        return True
