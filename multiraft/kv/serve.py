"""A host of the key-value store: `multiraft serve`."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import attrs
import trio

from multiraft.admin.guard import OPEN_ADDRESS
from multiraft.admin.serve import Door, address_of, listening, open_door, serving
from multiraft.cluster import Dismissed, PeersConfig, Site
from multiraft.config import HostConfig
from multiraft.engine.host.host import Host
from multiraft.errors import ConfigError
from multiraft.exposure import require_closed_ports
from multiraft.kv import types
from multiraft.kv.config import DEFAULT_GROUPS, HttpAccess, RedisPort
from multiraft.kv.functions import PREFIX, namespaced
from multiraft.kv.http.access import access_warnings, key_guard
from multiraft.kv.http.app import REQUEST_TIMEOUT_S, make_app
from multiraft.kv.http.batch import expect
from multiraft.kv.http.single import open_singles
from multiraft.kv.ownership import check_for_store
from multiraft.kv.ranges import Ranges
from multiraft.kv.redis.port import open_port
from multiraft.kv.siblings import Siblings
from multiraft.kv.stopping import Stopping
from multiraft.kv.trimming import trim_after_growth
from multiraft.logs import get_logger
from multiraft.ranges import Database, Function, StoreState, open_database
from multiraft.runtime.threads import run_in_thread
from multiraft.types import Member

REMOVAL_S = 1.0
RUNS = "the key-value store"
DIRECTORY = "kv"
FUNCTIONS = (*types.FUNCTIONS, expect)

log = get_logger("multiraft.kv")


@attrs.frozen
class Listening:
    host: Host
    http: str
    """`host:port` of the HTTP API, with the real port."""
    redis: str | None = None
    """The same of the port for Redis' clients, if there is one."""


@attrs.frozen
class Served(Listening):
    """A host of the store that is up."""

    db: Database = attrs.field(kw_only=True)
    """The keys, for code in this process."""


async def serve_kv(
    config: HostConfig,
    *,
    groups: int = DEFAULT_GROUPS,
    members: Sequence[Member] = (),
    ranges: Ranges | None = None,
    join: bool | Sequence[str] = False,
    redis: RedisPort | None = None,
    access: HttpAccess | None = None,
    site: Site | None = None,
    shared_http: str | None = None,
    shares_late: bool = False,
    restore: str | None = None,
    functions: Sequence[Function[..., Any]] = (),
    siblings: Sequence[str] = (),
    rocksdb_cache_bytes: int | None = None,
    task_status: trio.TaskStatus[Served] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until SIGTERM, SIGINT or SIGHUP, then stop cleanly, and in bounded time (stopping.py).

    Needs the main thread, as signals arrive there; `open_kv` does not.

    Args:
        config: `http` must be set.
        groups: Number of groups that a new store begins with when `ranges` is not given: they divide
            the space of bytes evenly. Default: 1.
        members: Members of every group, the same on every host; `members_of` makes them from
            addresses. Default: this host alone.
        ranges: How a new store's keys are divided, the same on every host.
        join: Addresses of hosts whose cluster this one joins; it learns all else from them. True: make no
            groups here, for somebody has this host join those of others one by one. Default: make what is
            missing.
        redis: Where to serve clients of Redis, too. Default: nowhere.
        access: Who may use `/kv`. Default: as `config` says.
        site: Where this host stands, for a cluster that others join. Default: no zone, this machine.
        shared_http: Where the store is served as well, together with other processes of this machine, which
            then share the port for Redis' clients, too. The host stops when it is removed from its cluster.
            Default: nowhere.
        shares_late: Not before this host serves: the others answer there meanwhile. Default: from its start.
        functions: The application's functions, for clients of `multiraft.ranges.connect`.
        siblings: Advertised addresses of all hosts behind `shared_http`. Default: none.
        rocksdb_cache_bytes: The size of RocksDB's block cache. Default: 64 MiB.
        restore: A backup to start from, if the data directory is empty.
        task_status: Started with `Served` when the HTTP API is up.

    Raises:
        ConfigError: It shares a port, and was removed from its cluster meanwhile.
        MultiraftError: As `open_kv`.
    """
    opening = open_kv(
        config,
        groups=groups,
        members=members,
        ranges=ranges,
        join=join,
        redis=redis,
        access=access,
        site=site,
        shared_http=shared_http,
        shares_late=shares_late,
        restore=restore,
        functions=functions,
        siblings=siblings,
        rocksdb_cache_bytes=rocksdb_cache_bytes,
    )
    await until_stopped(opening, config.drain_s, shared_http is not None, task_status)


async def until_stopped(
    opening: AbstractAsyncContextManager[Listening],
    drain_s: float,
    is_shared: bool,
    task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
) -> None:
    stopping = Stopping(drain_s, once=is_shared)
    with stopping.listening(), stopping.scope:
        async with opening as served:
            log.info("serving", http=served.http, hosts=served.host.address, redis=served.redis)
            stopping.up = True
            task_status.started(served)
            # One that was removed would keep its part of a shared port's clients, and send them astray.
            while not stopping.asked.is_set() and not (is_shared and served.host.dismissed):
                with trio.move_on_after(REMOVAL_S if is_shared else math.inf):
                    await stopping.asked.wait()
        if served.host.dismissed and not stopping.asked.is_set():
            raise Dismissed("data_dir", served.host.dismissed)


@asynccontextmanager
async def open_kv(
    config: HostConfig,
    *,
    groups: int = DEFAULT_GROUPS,
    members: Sequence[Member] = (),
    ranges: Ranges | None = None,
    join: bool | Sequence[str] = False,
    redis: RedisPort | None = None,
    access: HttpAccess | None = None,
    site: Site | None = None,
    shared_http: str | None = None,
    shares_late: bool = False,
    restore: str | None = None,
    functions: Sequence[Function[..., Any]] = (),
    siblings: Sequence[str] = (),
    rocksdb_cache_bytes: int | None = None,
) -> AsyncIterator[Served]:
    """A host of the store that serves as long as the block runs. Arguments as for `serve_kv`.

    Raises:
        ConfigError: `http` is not set, a port is open to other machines, or the cluster's keys are divided in
            another way.
        AddressInUse: `http`, `listen` or `redis` cannot be bound.
        NotMember: This host's address is not among the members'.
        MultiraftError: What `open_host` raises, or what stopped the host later.
    """
    if config.http is None:
        raise ConfigError("http", "is required: the store is served there")
    ranges, site = ranges or Ranges.even(groups), site or Site()
    access = access or HttpAccess()
    await run_in_thread(require_closed_ports, config, access.token, shared_http)
    await run_in_thread(check_for_store, config.data_dir)
    public = namespaced(functions)
    peers = PeersConfig(
        host=config, state=StoreState(), ranges=ranges, members=members, join=join, site=site, restore=restore
    )
    if redis is not None and shared_http is None:
        # It is served last. If the port is taken, this host must not have begun or joined a cluster by then.
        async with listening(redis.address, "kv.redis"):
            pass
    names = (*access.allowed_hosts, *(() if redis is None else (redis.address, redis.advertise or "")))
    cache: dict[str, Any] = {} if rocksdb_cache_bytes is None else {"cache_bytes": rocksdb_cache_bytes}
    # open_host lets exceptions out bare, those of the nurseries below included.
    async with (
        open_door(config, None if shares_late else shared_http, data_token=access.token, names=names) as door,
        open_database(
            peers,
            (*FUNCTIONS, *public.values()),
            kind=RUNS,
            directory=DIRECTORY,
            report=door.front.tell,
            large_values=False,
            function_prefix=PREFIX,
            **cache,
        ) as db,
        _serving(
            db, door, redis, access, public, shared=shared_http is not None, siblings=siblings
        ) as served,
    ):
        if shares_late and shared_http is not None:
            await door.share(shared_http)
        yield served


@asynccontextmanager
async def _serving(
    db: Database,
    door: Door,
    redis: RedisPort | None,
    access: HttpAccess,
    functions: Mapping[str, Function[..., Any]],
    *,
    shared: bool,
    siblings: Sequence[str],
) -> AsyncIterator[Served]:
    host, not_ready = db.cluster.host, db.node.not_ready
    guard = await run_in_thread(key_guard, host.config, access, door.guard)
    warnings = access_warnings(host.config, access, redis)
    app = make_app(db, door.guard, key_guard=guard, functions=functions, not_ready=not_ready)
    app.beside(trim_after_growth)
    machine = prepare_door(host, door, siblings)
    async with (
        serving(host, app, door, not_ready=db.node.unhealthy, warnings=warnings),
        open_singles(db, door.server, timeout_s=REQUEST_TIMEOUT_S, guard=guard, replies=app.replies),
    ):
        if redis is None:
            yield Served(host, door.address, db=db)
        else:
            async with (
                listening(redis.address, "kv.redis", shared=shared) as listeners,
                open_port(
                    db,
                    [each.socket.fileno() for each in listeners],
                    password=redis.password,
                    split_transactions=redis.split_transactions,
                    tokens=door.guard.tokens,
                    tls=door.tls,
                    memory=app.memory,
                    not_ready=not_ready,
                ) as port,
            ):
                bound = address_of(listeners[0])
                named = bound if redis.address.endswith(":0") else redis.address
                port.server.sentinel.listen(redis.advertise or named, siblings)
                if machine is not None:
                    port.server.scripts.share(host, machine)
                yield Served(host, door.address, bound, db=db)


def prepare_door(host: Host, door: Door, siblings: Sequence[str]) -> Siblings | None:
    """Returns the hosts that share its ports, if any."""
    machine = Siblings(host, siblings) if siblings else None
    if machine is not None:
        door.front.combine(machine, own_port=int(door.address.rpartition(":")[2]))
    if door.guard.closed:
        log.warning("the admin API is closed", http=door.address, reason=OPEN_ADDRESS)
    return machine
