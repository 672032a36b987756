"""Tells a repeated `multiraft backup` from a script's visit to its next host.

Scripts for earlier releases run the command once for each host, with one directory, so a run may succeed
although another has saved everything. But a nightly job that reuses its directory must fail, or it would
keep the first night's data forever. So the directory lists the hosts that were asked for this backup.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Final

import attrs

from multiraft.backup import SOURCES
from multiraft.cli.admin import Api
from multiraft.errors import ConfigError
from multiraft.failover import identity, is_same_cluster
from multiraft.runtime import system
from multiraft.runtime.text_files import read_text
from multiraft.types import DIRECTORY

SOURCES_FORMAT: Final = 1
IDENTIFYING_GROUPS: Final = (DIRECTORY, 1)
"""Their generations identify a cluster, as in `Node.identity`. A host may lack either."""


@attrs.frozen
class Source:
    """The host that this run asks."""

    address: str
    """The one that it advertises. `--host` may be the same loopback address on every machine."""
    cluster: str
    """Its cluster's `identity`."""
    groups: frozenset[int]
    is_alone: bool
    """It is the only member of all its groups, so no other host can have saved them."""

    @classmethod
    def ask(cls, api: Api) -> Source:
        """Uses only what hosts of all releases answer, and needs no quorum."""
        status = api.status()
        # A replica that is still joining has no members, and does not know its generation.
        members = {row["id"]: row["members"] for row in status["groups"]}
        generations = [
            [api.group(id_)["generation"]] if members.get(id_) else [] for id_ in IDENTIFYING_GROUPS
        ]
        cluster = identity(status["cluster_id"], *generations)
        return cls(status["address"], cluster, frozenset(members), is_alone={*members.values()} == {1})


@attrs.frozen
class Sources:
    """The runs that did not fail. `Database.backup` and releases before 0.6 record none."""

    hosts: Mapping[str, str] = attrs.field(factory=dict)
    """The cluster's identity, by the address of each host."""
    complete: bool = False
    """One of them exited with 0. Until then a host may be asked again, for groups that have moved there."""

    def are_of_another(self, cluster: str) -> bool:
        return bool(self.hosts) and not any(is_same_cluster(each, cluster) for each in self.hosts.values())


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


def add_source(folder: Path, source: Source, *, complete: bool) -> None:
    """The caller holds the directory's lock, because the runs for several hosts may end at once."""
    old = read_sources(folder)
    new = Sources({**old.hosts, source.address: source.cluster}, old.complete or complete)
    data = json.dumps({"format": SOURCES_FORMAT, **attrs.asdict(new)})
    system.write_file(folder / SOURCES, BytesIO(data.encode()))
