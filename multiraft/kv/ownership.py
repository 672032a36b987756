"""Keeps the store and an application's machines out of each other's data directories.

Neither can read the other's log entries, and would stop at them or compact them away.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from multiraft.errors import ConfigError
from multiraft.runtime import system

MARK: Final = "serves-machines"
STORE_FILES: Final = ("kv/CURRENT", "ranges/CURRENT", "kv.sqlite3")


def check_for_store(data_dir: str) -> None:
    if all(os.path.exists(Path(data_dir, each)) for each in (MARK, "host.json")):
        raise ConfigError(
            "data_dir", f"{data_dir} belongs to an application's state machines: give --machines"
        )
    if os.path.exists(Path(data_dir, MARK)):  # that host never started
        Path(data_dir, MARK).unlink()


def claim_for_machines(data_dir: str) -> None:
    if os.path.exists(mark := Path(data_dir, MARK)):
        return
    if any(os.path.exists(Path(data_dir, each)) for each in STORE_FILES):
        raise ConfigError(
            "data_dir", f"{data_dir} belongs to a store or database, so --machines needs another"
        )
    try:
        system.make_directories(mark.parent)
        mark.touch()
        system.sync_name(mark)
    except OSError as error:
        raise ConfigError("data_dir", f"cannot write to {data_dir}: {error.strerror}") from None
