"""What the program says to a host of a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

import attrs

from multiraft.cluster.site import Site
from multiraft.config import HostConfig, dialable
from multiraft.errors import ConfigError


def _addresses(values: Iterable[str]) -> tuple[str, ...]:
    if isinstance(values, str):
        raise ConfigError("join", f"{values!r} is a string: pass a list of addresses")
    return tuple(dialable(each, "join") for each in values)


def _as_tuple(values: Iterable[bytes]) -> tuple[bytes, ...]:
    return tuple(values)


def _boundaries(_: object, __: object, values: tuple[bytes, ...]) -> None:
    if any(not isinstance(each, bytes) or not each for each in values):
        raise ConfigError("boundaries", "each must be a key of at least one byte")
    if any(lower >= upper for lower, upper in pairwise(values)):
        raise ConfigError("boundaries", "must be in ascending order")


@attrs.frozen(kw_only=True)
class ClusterConfig:
    """What a host of a cluster is told."""

    host: HostConfig
    join: tuple[str, ...] = attrs.field(default=(), converter=_addresses)
    """Any hosts of the cluster. Empty, and the data folder, too: this host makes a new cluster."""
    boundaries: tuple[bytes, ...] = attrs.field(default=(), converter=_as_tuple, validator=_boundaries)
    """Where a new cluster divides its keys: it has one group more than there are boundaries."""
    restore: str | None = None
    """A folder that `multiraft backup` wrote. A new cluster begins with what is in it, `boundaries` aside."""
    zone: str = ""
    """What fails together, as a data centre or a rack: copies of a group are kept in different ones.
    Default: all hosts are in one."""
    machine: str | None = None
    """The same on all hosts of a machine, which carry no two copies of a group where there are others.
    Default: the kernel says which it is; virtual machines on one box need a name."""
    capacity: float = 1.0
    """What this host takes, compared with others: with 2 it gets twice as much. Default: 1."""
    site: Site = attrs.field(init=False)
    """The last three."""

    @site.default
    def _site(self) -> Site:
        return Site(self.zone, self.machine, self.capacity)
