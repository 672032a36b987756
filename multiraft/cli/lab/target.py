"""The cluster that clients load."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs

from multiraft.cli.lab.keyspace import Keyspace
from multiraft.config import TlsConfig


@attrs.define(kw_only=True)
class Target:
    """What clients need to know of a cluster, whether the run has started it or found it."""

    addresses: Sequence[str]
    """The clients take turns in dialling these first."""
    spares: Sequence[str] = ()
    """Listed addresses at which no host has answered so far."""
    is_database: bool
    token: str | None = attrs.field(default=None, repr=False)
    tls: TlsConfig | None = None
    metrics: Mapping[str, Sequence[str]]
    """By the name of each host, the HTTP addresses at which it may answer."""
    boundaries: Sequence[bytes] = ()
    """The first keys of all ranges but the first."""
    keyspace: Keyspace = attrs.field(factory=Keyspace)
    may_get_late_writes: bool = False
    """A client has gone without knowing what became of a write."""
    next_number: int = 0
    """No earlier run on this cluster has given a workload this `n`, or a higher one."""
