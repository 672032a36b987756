"""Records a restore of an application's machines until it is complete. All of it blocks.

Without the record, the next start would create the missing ranges empty, or take them from another backup.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from hashlib import file_digest
from io import BytesIO
from pathlib import Path
from typing import Final

from multiraft.errors import ConfigError
from multiraft.runtime import system
from multiraft.types import GroupId

RECORD: Final = "restoring.groups"


def begin_restore(data_dir: str, files: Mapping[GroupId, Path], here: Collection[GroupId]) -> None:
    """Raises: ConfigError, as when a group that is `here` came from another file."""
    record, new = Path(data_dir, RECORD), Path(data_dir, f"{RECORD}.new")
    try:
        digests = {}
        for group, path in files.items():
            with path.open("rb") as source:
                digests[str(group)] = file_digest(source, "sha256").hexdigest()
        before = json.loads(record.read_bytes()) if record.exists() else digests
        if any(before.get(group) != digests.get(group) for group in map(str, here)):
            raise ConfigError("restore", f"{data_dir} has a part of another backup; use an empty directory")
        system.write_file(record, BytesIO(json.dumps(digests).encode()), new)
    except (OSError, ValueError) as error:
        raise ConfigError("restore", f"cannot update {record}: {error}") from None


def end_restore(data_dir: str) -> None:
    Path(data_dir, RECORD).unlink(missing_ok=True)
    system.sync_directory(data_dir)


def check_not_restoring(data_dir: str, here: Collection[GroupId]) -> None:
    """A restore that has made no group is forgotten."""
    if not Path(data_dir, RECORD).exists():
        return
    if here:
        reason = f"a restore into {data_dir} was interrupted; start it again, or use an empty directory"
        raise ConfigError("restore", reason)
    end_restore(data_dir)
