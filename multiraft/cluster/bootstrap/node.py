"""The steps from an open host to a running member of a cluster, for every way to start one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

import attrs
import trio

from multiraft.cluster.bootstrap.create import check_not_lost, create_cluster, create_with_peers
from multiraft.cluster.bootstrap.dismissal import check_kept, tell_of_removal
from multiraft.cluster.bootstrap.homes import Home, tell_strangers
from multiraft.cluster.bootstrap.identity import PROGRAM, compare, why_unlike
from multiraft.cluster.bootstrap.join import DirectoryRequest
from multiraft.cluster.bootstrap.origin import check_origin
from multiraft.cluster.bootstrap.peers import Peers, PeersConfig
from multiraft.cluster.bootstrap.registration import meet_moved, register
from multiraft.cluster.bootstrap.rejoin import must_rejoin, rejoin
from multiraft.cluster.bootstrap.unfinished import check_not_restoring
from multiraft.cluster.cluster import Cluster
from multiraft.cluster.machine.standing import is_blank, key_range
from multiraft.cluster.model.config import ClusterConfig
from multiraft.cluster.model.partition import FIRST_GROUP
from multiraft.cluster.routing.outages import watch_outages
from multiraft.cluster.routing.strangers import is_barred
from multiraft.engine.groups.host_state import as_keeper
from multiraft.engine.host.host import Host
from multiraft.errors import (
    ConfigError,
    GroupFailed,
    NoLeader,
)
from multiraft.failover import identity
from multiraft.runtime.threads import run_in_thread
from multiraft.types import DIRECTORY, GroupId, KeyRange

if TYPE_CHECKING:
    from multiraft.admin.guard import Guard
    from multiraft.admin.web import HttpApp

POLL_S: Final = 0.025
KNOWN_S: Final = 2.0
"""How long a restarted host waits for its routing table. It can serve its own groups without it."""


class Node:
    """A host's `Cluster`, and whether it is ready. Made by `open_node`."""

    def __init__(
        self,
        host: Host,
        config: ClusterConfig | PeersConfig,
        kind: str = PROGRAM,
        report: Callable[[str], None] | None = None,
    ) -> None:
        self._host, self._config, self._listener = host, config, report
        self._starting: str | None = "it is not in the cluster yet"
        self._unfit: Callable[[], str | None] = lambda: None
        self.is_new = not host.groups
        """Whether the host started without any group."""
        self.initial_spans = spans = dict[GroupId, KeyRange]()
        """Key ranges of the groups at startup, with a `PeersConfig`. Complete once the node is ready."""
        peers = config if isinstance(config, PeersConfig) else None
        home = Home(host, peers.state if peers else None, joins=bool(config.join))
        request = DirectoryRequest() if peers else None
        self.cluster = Cluster(
            host,
            lambda group: key_range(group) or spans.get(group.id),
            kind,
            home,
            request,
            config.site.machine,
        )
        self._peers = Peers(self.cluster, peers, spans) if peers else None

    def not_ready(self) -> str | None:
        """Why requests must be refused now, or None."""
        return self._host.dismissed or self._starting or (self._peers.not_ready() if self._peers else None)

    def identity(self) -> str:
        """Tells this cluster from others, for clients. Compare it with `failover.is_same_cluster`."""
        groups = [self._host.groups.get(id_) for id_ in (DIRECTORY, FIRST_GROUP)]
        return identity(
            self._host.config.cluster_id,
            *(
                () if each is None or is_blank(each) else (each.generation, *each.meta.former)
                for each in groups
            ),
        )

    def unhealthy(self) -> str | None:
        """Why a load balancer should avoid this host, or None. It may still serve some keys."""
        unreachable = self._peers.unreachable() if self._peers else None
        return self.not_ready() or unreachable or self._unfit()

    def watch_fitness(self, unfit: Callable[[], str | None]) -> None:
        """For the database: a further reason for `unhealthy`."""
        self._unfit = unfit

    def install_admin(self, app: HttpApp, guard: Guard) -> None:
        """Add the `/admin/cluster` routes to an app that the caller serves."""
        from multiraft.cluster.admin import install  # only where an admin API is served (admin/open.py)

        install(app, self.cluster, guard)

    def _report(self, reason: str) -> None:
        self._starting = reason
        if self._listener is not None:
            self._listener(reason)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Cluster]:
        """Create, join or rejoin the cluster, and run its background tasks until the block ends."""
        host, cluster, config, peers = self._host, self.cluster, self._config, self._peers
        check_kept(host)
        host.upper.attach_node(self.unhealthy, partial(is_barred, cluster.router))
        join = () if isinstance(config.join, bool) else config.join
        needs_table = not isinstance(config.join, bool)
        await host.upper.engine.find_lost(DIRECTORY)
        known = (*join, *config.peers) if isinstance(config, ClusterConfig) else join
        rejoins = (needs_table or DIRECTORY in host.groups) and must_rejoin(host, known)
        restarted = cluster.router.has_table or rejoins
        cluster.overseer.starting = cluster.runs != PROGRAM  # other kinds register their RPC methods later
        cluster.router.starting = True
        if peers:
            await peers.start(self._report)
        if needs_table and not restarted:
            await self._join_or_create(join)
        if isinstance(config, ClusterConfig):
            check_not_lost(host)
            join = join or config.peers
            if not rejoins:
                await self._allocate(config, restarted=restarted)
        async with trio.open_nursery() as nursery:
            with as_keeper():
                for part in (cluster.reconciler, cluster.overseer, cluster.splitter, cluster.uniter):
                    nursery.start_soon(part.run)
                nursery.start_soon(cluster.reconciler.checker.run)
                nursery.start_soon(cluster.reconciler.bulletin.run)
                if rejoins:
                    nursery.start_soon(rejoin, cluster, config.site, known)
                nursery.start_soon(meet_moved, cluster.router)
                nursery.start_soon(register, cluster.router, cluster.reconciler, config.site, join)
                # A peer that does not have the new directory group yet would look like another cluster.
                nursery.start_soon(
                    compare, host, join if restarted or not peers else (), cluster.home.misplace
                )
                nursery.start_soon(cluster.home.stop_if_misplaced, cluster.router)
                nursery.start_soon(tell_strangers, cluster.router)
                nursery.start_soon(tell_of_removal, host)
                nursery.start_soon(watch_outages, cluster.router, host.upper.engine.admission)
            if needs_table:
                with trio.move_on_after(0 if rejoins else KNOWN_S if restarted else inf):
                    while cluster.reconciler.own is None or not cluster.router.table.complete:  # noqa: ASYNC110 - it comes with the log
                        await trio.sleep(POLL_S)
                if peers:
                    await peers.joined(self._report)
            await cluster.home.listen_again()
            if config.restore is not None:
                await self._check_origin(config.restore)
            if peers:
                nursery.start_soon(peers.run)
            self._starting, cluster.overseer.starting, cluster.router.starting = None, False, False
            yield cluster
            cluster.tailing.close()
            if len(cluster.router.table.hosts) == 1:  # or a damaged log could take the only copy of the table
                with trio.move_on_after(KNOWN_S):
                    await cluster.reconciler.save_now()
            await host.stop_answering()
            nursery.cancel_scope.cancel()

    async def _check_origin(self, backup: str) -> None:
        host = self._host
        groups = [each for each in host.groups.values() if each.id != DIRECTORY]
        check = partial(check_origin, host.upper.label, backup, host.config.data_dir, groups)
        restored = (await run_in_thread(check)).restored
        host.upper.attach_label(attrs.evolve(host.upper.label, restored=restored))

    async def _allocate(self, config: ClusterConfig, *, restarted: bool) -> None:
        """Before any range is reported. Also after a restart, which may have interrupted the bootstrap."""
        label, provisioning = self._host.upper.label, self.cluster.reconciler.provisioning
        is_restoring = label.created is not None
        explicit = (label.ranges if is_restoring else config.ranges) == "explicit"
        if explicit or label.created or label.sparse:
            allocate = partial(
                provisioning.allocate, label.created or (), explicit=explicit, is_peer=bool(config.peers)
            )
            if is_restoring:
                await allocate()
            else:
                with trio.move_on_after(KNOWN_S if restarted else inf), suppress(NoLeader, GroupFailed):
                    await allocate()
        self._host.upper.attach_label(attrs.evolve(label, created=None, sparse=False))

    async def _join_or_create(self, join: Sequence[str]) -> None:
        host, cluster, config = self._host, self.cluster, self._config
        if cluster.runs == PROGRAM and config.restore is None:
            check_not_restoring(host.config.data_dir, host.groups)
        if isinstance(config, PeersConfig):
            await cluster.enter(join, config.site, self._report)
        elif any(key_range(each) is None for each in host.groups.values() if not is_blank(each)):
            raise ConfigError("data_dir", f"{host.config.data_dir} has manually placed groups: use open_host")
        elif config.peers not in ((), (host.address,)):
            host.upper.attach_bootstrap(partial(why_unlike, host, cluster.runs, config.peers))
            await create_with_peers(host, config, self._report)
            host.upper.attach_bootstrap(None)
        elif not (join and await cluster.enter(join, config.site, self._report)):
            if not (join or host.groups):
                await cluster.home.listen(self._report)
            await create_cluster(host, config, is_program=cluster.runs == PROGRAM)
