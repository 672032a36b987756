"""`open_cluster`: a host of a cluster, for programs with state machines of their own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import trio

from multiraft.admin.open import open_with
from multiraft.cluster.bootstrap.create import begin
from multiraft.cluster.bootstrap.dismissal import check_kept, tell_of_removal
from multiraft.cluster.bootstrap.homes import tell_strangers
from multiraft.cluster.bootstrap.identity import compare
from multiraft.cluster.bootstrap.registration import meet_moved, register
from multiraft.cluster.cluster import PAUSE_S
from multiraft.cluster.cluster import Cluster as Cluster
from multiraft.cluster.cluster import Part as Part
from multiraft.cluster.config import ClusterConfig
from multiraft.cluster.machines import DIRECTORY, guarded, machines_of
from multiraft.cluster.site import Site
from multiraft.cluster.standing import is_blank, key_range
from multiraft.errors import (
    ConfigError,
)
from multiraft.groups.host_state import as_keeper
from multiraft.host.host import Host
from multiraft.interfaces import MachineFactory

if TYPE_CHECKING:
    from multiraft.admin.guard import Guard
    from multiraft.admin.web import HttpApp

KNOWN_S: Final = 2.0
"""How long a host that starts again waits to find itself in its table."""


@asynccontextmanager
async def open_cluster(config: ClusterConfig, machines: MachineFactory) -> AsyncIterator[Cluster]:
    """Open a host of a cluster: a new one, one that it joins, or the one that it is in already.

    Yields once this host has the whole table, and is in it; after a restart at once, whoever else is there.
    Everything else is as with `open_host`.

    Args:
        config: What the host is told.
        machines: As for `open_host`. `apply` gets what was proposed, `query` what was asked.

    Raises:
        ClusterMismatch: A host in `join` belongs to another cluster.
        ConfigError, AddressInUse, DataDirInUse, and others: As `open_host`.
    """
    if not isinstance(config, ClusterConfig):
        raise ConfigError("config", f"{config!r} is not a ClusterConfig")
    opened: list[Cluster] = []

    def serve(app: HttpApp, host: Host, guard: Guard) -> None:
        from multiraft.cluster.admin import install  # only where an admin API is served (admin/open.py)

        opened.append(Cluster(host))
        install(app, opened[0], guard)

    async with (
        open_with(config.host, machines_of(machines, guarded), serve) as host,
        on_host(host, config, opened[0] if opened else Cluster(host)) as cluster,
    ):
        yield cluster


@asynccontextmanager
async def on_host(host: Host, config: ClusterConfig, cluster: Cluster) -> AsyncIterator[Cluster]:
    """What `open_cluster` does once its host is open; `machines_of` made that host's machines."""
    check_kept(host)
    again = DIRECTORY in host.groups and not is_blank(host.groups[DIRECTORY])
    if not again and any(key_range(each) is None for each in host.groups.values() if not is_blank(each)):
        raise ConfigError("data_dir", f"{host.config.data_dir} has groups of a program: use open_host")
    cluster.home.joins = bool(config.join)

    def tell(reason: str) -> None:
        host.why_closed = lambda: reason

    tell("it is not in the cluster yet")
    if not again and not (config.join and await cluster.enter(config.join, config.site, tell)):
        if not (config.join or host.groups):
            await cluster.home.listen()
        await begin(host, config)
    async with running(cluster, config.site, config.join):
        # One that was in its table before goes on without: it knows its own groups.
        with trio.move_on_after(KNOWN_S if again else float("inf")):
            while cluster.reconciler.own is None or not cluster.router.table.complete:  # noqa: ASYNC110
                await trio.sleep(PAUSE_S / 10)
        host.why_closed = None
        yield cluster


@asynccontextmanager
async def running(cluster: Cluster, site: Site, join: Sequence[str] = ()) -> AsyncIterator[None]:
    """What a host of a cluster does by itself, as long as the block runs, once it has the directory."""
    async with trio.open_nursery() as nursery:
        with as_keeper():
            nursery.start_soon(cluster.reconciler.run)
            nursery.start_soon(cluster.overseer.run)
            nursery.start_soon(cluster.splitter.run)
            nursery.start_soon(cluster.uniter.run)
            nursery.start_soon(meet_moved, cluster.router)
            nursery.start_soon(register, cluster.router, cluster.reconciler, site, join)
            nursery.start_soon(compare, cluster.host, join)
            nursery.start_soon(tell_strangers, cluster.router)
            nursery.start_soon(tell_of_removal, cluster.host)
        yield
        await cluster.host.stop_answering()
        nursery.cancel_scope.cancel()
