"""Compares a starting host's label with those of its data directory and its backup. All of it blocks."""

from __future__ import annotations

import os
from pathlib import Path

import attrs

from multiraft.cluster.model.settings import Settings
from multiraft.engine.host.saved import label_of_backup
from multiraft.errors import ConfigError
from multiraft.label import FILE, Label, read_label, write_label
from multiraft.logs import get_logger

log = get_logger("multiraft.cluster")


def check_start(own: Label, data_dir: str, restore: str | None) -> Label:
    """Returns the label to start with. Changes nothing, so a refused command can be corrected.

    Raises: ConfigError.
    """
    if not os.path.exists(Path(data_dir, "host.json")):
        if restore is not None:
            check_backup(own, restore)
        return attrs.evolve(own, restored=())
    remedy = f"If the label is wrong, delete {Path(data_dir, FILE)}"
    try:
        found = read_label(data_dir) or own
    except ConfigError as error:
        raise ConfigError("data_dir", f"{error.reason}. {remedy}") from None
    if owner := own.other_layer(found) or own.other_application(found):
        raise ConfigError(
            "data_dir", f"{data_dir} belongs to another application. It has the data of {owner}. {remedy}"
        )
    if found.restored is None and restore is None:
        found = attrs.evolve(found, restored=())
    return attrs.evolve(found, layer=own.layer, application=own.with_names_of(found).application)


def check_backup(own: Label, folder: str) -> Label:
    """Returns the label of the restored cluster. Raises: ConfigError."""
    found = label_of_backup(Path(folder))
    if owner := own.other_layer(found, is_backup=True) or own.other_application(found):
        raise ConfigError("restore", f"{folder} is a backup of {owner}")
    Settings().changed(found.settings)
    names = own.with_names_of(found).application
    return attrs.evolve(found, layer=own.layer, application=names, library=own.library)


def record(label: Label, data_dir: str) -> None:
    """A host with a full disk still has to start. The next start tries again."""
    try:
        if read_label(data_dir) != label:
            write_label(data_dir, label)
    except (OSError, ConfigError) as error:
        log.warning("cannot label the data directory", data_dir=data_dir, reason=str(error))
