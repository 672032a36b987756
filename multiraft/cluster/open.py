"""`open_cluster` and `open_node`: wire a host, its admin API and its bootstrap together."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs
import trio

from multiraft.admin.open import open_with
from multiraft.cluster.bootstrap.identity import PROGRAM
from multiraft.cluster.bootstrap.labels import check_start, record
from multiraft.cluster.bootstrap.library import LibraryGuard
from multiraft.cluster.bootstrap.node import Node
from multiraft.cluster.bootstrap.peers import PeersConfig
from multiraft.cluster.cluster import Cluster as Cluster
from multiraft.cluster.cluster import Part as Part
from multiraft.cluster.machine.machines import machines_of
from multiraft.cluster.model.config import ClusterConfig
from multiraft.config import HostConfig
from multiraft.engine.host.factory import AnyFactory
from multiraft.engine.host.host import Host
from multiraft.engine.host.open import open_host
from multiraft.errors import (
    ConfigError,
)
from multiraft.exposure import checked_secrets
from multiraft.label import MACHINES, Label
from multiraft.runtime.threads import require_trio, run_in_thread

if TYPE_CHECKING:
    from multiraft.admin.guard import Guard
    from multiraft.admin.web import HttpApp

POLL_S: Final = 0.25


@asynccontextmanager
async def open_cluster(config: ClusterConfig, machines: AnyFactory) -> AsyncIterator[Cluster]:
    """Open a host that bootstraps, joins or rejoins a cluster.

    A new host yields once it is registered and has the routing table. A restarted host does not need its
    peers. Otherwise this behaves like `open_host`.

    Args:
        config: The host's configuration.
        machines: As for `open_host`. Entries have their `key`; queries come without it. An
            attribute `min_machine_threads` of the factory raises `machine_threads` to that, if its
            `multiraft_hooks` lists that name.

    Raises:
        ClusterMismatch: A host in `join` belongs to another cluster or application.
        ConfigError: The data directory or the backup is another application's, the data is not that of
            `restore`, or the machines have another `library_version` than the cluster.
        MultiraftError: Any error of `open_host`.
    """
    require_trio("open_cluster")
    if not isinstance(config, ClusterConfig):
        raise ConfigError("config", f"{config!r} is not a ClusterConfig")
    async with open_node(config, machines) as node:
        yield node.cluster


@asynccontextmanager
async def open_node(
    config: ClusterConfig | PeersConfig,
    machines: AnyFactory,
    *,
    kind: str = PROGRAM,
    report: Callable[[str], None] | None = None,
    own_http: bool = False,
    label: Label | None = None,
) -> AsyncIterator[Node]:
    """Open a host of a cluster for a layer with its own request path. Raises: As `open_cluster`.

    Args:
        config: With a `PeersConfig` the caller serves HTTP, and the node may become ready only later.
        machines: As for `open_host`. Machines of any but the default `kind` check key ranges themselves.
        kind: What this host runs. It only joins hosts of the same kind.
        report: Called with what the start is waiting for.
        own_http: The caller serves HTTP, also with a `ClusterConfig`.
        label: From `checked_label`, if the caller has had to write to the data directory first.
    """
    nodes: list[Node] = []

    def node_of(host: Host) -> Node:
        library.attach(host, own)  # first: a node answers other hosts at once
        return Node(host, config, kind, report)

    def serve(app: HttpApp, host: Host, guard: Guard) -> None:
        nodes.append(node_of(host))
        nodes[0].install_admin(app, guard)

    if not isinstance(config, (ClusterConfig, PeersConfig)):
        raise ConfigError("config", f"{config!r} is not a ClusterConfig")
    if kind != PROGRAM and isinstance(config, ClusterConfig) and config.ranges == "explicit":
        raise ConfigError("ranges", '"explicit" is for open_cluster; the ranges of a database cover all keys')
    hooks = getattr(machines, "multiraft_hooks", ())
    is_meant = isinstance(hooks, (tuple, list, set)) and "min_machine_threads" in hooks
    threads = getattr(machines, "min_machine_threads", None) if is_meant else None
    own = label or await checked_label(config, MACHINES if kind == PROGRAM else "")
    if isinstance(threads, int) and threads > config.host.machine_threads:
        config = attrs.evolve(config, host=attrs.evolve(config.host, machine_threads=threads))
    own_http |= isinstance(config, PeersConfig)
    wanted = config.library_version if isinstance(config, ClusterConfig) else None
    library = LibraryGuard(own, config.host.data_dir, wanted)
    if kind == PROGRAM:
        await run_in_thread(library.check_factory, machines)
    wrap = partial(machines_of, wrap=library.wrap if kind == PROGRAM else lambda machine: machine)
    opener = open_host if own_http else partial(open_with, install=serve)
    async with opener(config.host, machines, wrap=wrap) as host:
        node = nodes[0] if nodes else node_of(host)
        node.cluster.home.use_disk()
        await library.check_change(node.cluster.router)
        async with node.running(), _labelling(node), trio.open_nursery() as nursery:
            if kind == PROGRAM:
                nursery.start_soon(library.run, node.cluster.router)
            yield node
            nursery.cancel_scope.cancel()


async def checked_label(config: ClusterConfig | PeersConfig, layer: str) -> Label:
    """Raises: ConfigError if the data or the backup is another application's, or `listen` is open."""
    if not isinstance(config.host, HostConfig):
        raise ConfigError("config", f"{config.host!r} is not a HostConfig")
    own = Label(layer, config.application if isinstance(config, ClusterConfig) else ())

    def check() -> Label:
        checked_secrets(config.host)  # here too, as a layer may write before the engine opens
        return check_start(own, config.host.data_dir, None if config.join else config.restore)

    return await run_in_thread(check)


@asynccontextmanager
async def _labelling(node: Node) -> AsyncIterator[None]:
    """Only a host that has started and has groups claims its directory, so a wrong first try does not."""
    host, router = node.cluster.host, node.cluster.router

    async def write() -> None:
        while not host.groups:  # noqa: ASYNC110 - peers or an operator bring them
            await trio.sleep(POLL_S)
        if router.table.allocation.explicit:
            host.upper.attach_label(attrs.evolve(host.upper.label, ranges="explicit"))
        await run_in_thread(record, host.upper.label, host.config.data_dir)

    if host.groups:
        await write()
        yield
    else:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            yield
            nursery.cancel_scope.cancel()
