"""Keeps the store and the machines of different applications out of each other's data directories.

None can read another's log entries, and each would stop at them or compact them away.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from multiraft.errors import ConfigError
from multiraft.label import read_label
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


def _package(factory: str) -> str:
    return factory.partition(":")[0].partition(".")[0]


def _is_renamed(data_dir: str, owner: str, names: Sequence[str]) -> bool:
    with suppress(ConfigError):  # opening the host reports a damaged label
        if (label := read_label(data_dir)) and {*label.application} & {*names}:
            return True
    return owner in map(_package, names)


def claim_for_machines(
    data_dir: str, factory: str, names: Sequence[str] = (), *, has_started: bool = False
) -> None:
    """The factory's package is recorded once it `has_started`, so that a wrong first try can be corrected."""
    mark, package = Path(data_dir, MARK), _package(factory)
    if not os.path.exists(mark) and any(os.path.exists(Path(data_dir, each)) for each in STORE_FILES):
        raise ConfigError(
            "data_dir", f"{data_dir} belongs to a store or database, so --machines needs another"
        )
    try:
        system.make_directories(mark.parent)
        with mark.open("a+", encoding="utf-8", errors="replace") as file:
            file.seek(0)
            if (owner := file.read().strip()) not in ("", package) and not _is_renamed(
                data_dir, owner, names
            ):
                raise ConfigError(
                    "data_dir",
                    f"{data_dir} has the data of machines from {owner!r}, not {package!r}. Use another "
                    f"directory, or give a moved factory's former name: --application {owner}:NAME",
                )
            if has_started and owner != package:
                file.truncate(0)
                file.write(package)
                file.flush()
                system.sync_all(file.fileno())
        system.sync_name(mark)
    except OSError as error:
        raise ConfigError("data_dir", f"cannot write to {data_dir}: {error.strerror}") from None
