"""What a backup looks like: a folder with a snapshot of each group, named by the group's id."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final

import attrs

from multiraft.errors import ConfigError
from multiraft.text_files import read_text

SUFFIX: Final = ".snap"
INDEX: Final = "groups.json"
INDEX_FORMAT: Final = 1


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
    if not found:
        raise ConfigError("restore", f"{os.fspath(folder)} has no backup in it")
    return dict(sorted(found.items()))
