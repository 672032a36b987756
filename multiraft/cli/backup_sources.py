"""Remembers through which hosts a per-group backup was taken.

Hosts of `open_host` do not know each other's groups, so a run may add groups to a backup that seems complete.
But a nightly job that reuses its directory must fail, or it would add new groups to the first night's data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Final

import attrs

from multiraft.backup import SOURCES
from multiraft.errors import ConfigError
from multiraft.runtime import system
from multiraft.runtime.text_files import read_text

SOURCES_FORMAT: Final = 1


@attrs.frozen
class Sources:
    """The runs so far."""

    hosts: Mapping[str, str] = attrs.field(factory=dict)
    """The cluster's `identity`, by each host's advertised address: `--host` may be a loopback address."""
    complete: bool = False
    """One of them exited with 0. Until then a host may be asked again, for groups that have moved there."""


def read_sources(folder: Path) -> Sources:
    """Raises: ConfigError."""
    path = folder / SOURCES
    if not path.exists():
        return Sources()
    text = read_text(path, "backup")
    try:
        found = json.loads(text)
        if found["format"] <= SOURCES_FORMAT:
            return Sources(
                {host: str(each) for host, each in found["hosts"].items()}, bool(found["complete"])
            )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError("backup", f"{path} is damaged: {error!r}") from None
    raise ConfigError("backup", f"{path} was written by a later version")


def add_source(folder: Path, address: str, cluster: str, *, complete: bool) -> None:
    """A run's last call needs the directory's exclusive lock, because several runs may end at once."""
    old = read_sources(folder)
    new = Sources({**old.hosts, address: cluster}, old.complete or complete)
    data = json.dumps({"format": SOURCES_FORMAT, **attrs.asdict(new)})
    system.write_file(folder / SOURCES, BytesIO(data.encode()))
