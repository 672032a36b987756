"""`multiraft serve --machines`: a host of an application's state machines, with the store's settings."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import attrs

from multiraft.admin.app import make_app
from multiraft.admin.serve import open_door, serving
from multiraft.cluster import ClusterConfig, open_node
from multiraft.engine.host.factory import AnyFactory
from multiraft.errors import ConfigError
from multiraft.exposure import require_closed_ports
from multiraft.kv.config import ServeConfig
from multiraft.kv.http.access import access_warnings, key_guard
from multiraft.kv.http.app import guard_keys
from multiraft.kv.ownership import claim_for_machines
from multiraft.kv.serve import Listening, prepare_door
from multiraft.runtime.threads import run_in_thread
from multiraft.served.service import serving_cluster


def _factory_names(reference: str | None, machines: AnyFactory) -> list[str]:
    """Also where it is defined, as hosts may import one factory by different paths."""
    names = [reference] if reference else []
    if (inspect.isclass(machines) or inspect.isfunction(machines)) and "<" not in machines.__qualname__:
        names.append(f"{machines.__module__}:{machines.__qualname__}")
    return [*dict.fromkeys(names)]


@asynccontextmanager
async def open_machines(
    wanted: ServeConfig,
    machines: AnyFactory,
    shared_http: str | None = None,
    shares_late: bool = False,
    siblings: Sequence[str] = (),
    restore: str | None = None,
) -> AsyncIterator[Listening]:
    """Further arguments and errors are as for `open_kv`."""
    if wanted.host.http is None:
        raise ConfigError("http", "is required: the machines are served there")
    if restore is not None and wanted.join:
        raise ConfigError("restore", "restore on one host without --join, then have the others join it")
    config = ClusterConfig(
        host=wanted.host,
        join=() if isinstance(wanted.join, bool) else wanted.join,
        peers=wanted.peers,
        boundaries=wanted.ranges.boundaries,
        ranges="explicit" if wanted.explicit_ranges else "auto",
        restore=restore,
        library_version=wanted.library_version,
        application=(*_factory_names(wanted.machines, machines), *wanted.application),
        **attrs.asdict(wanted.site),
    )
    claim = partial(claim_for_machines, wanted.host.data_dir, wanted.machines or "", config.application)
    access, shared = wanted.access, None if shares_late else shared_http
    await run_in_thread(require_closed_ports, wanted.host, access.token, shared_http)
    async with open_door(wanted.host, shared, data_token=access.token, names=access.allowed_hosts) as door:
        await run_in_thread(claim)
        guard = await run_in_thread(key_guard, wanted.host, access, door.guard)
        warnings = access_warnings(wanted.host, access, None)
        async with open_node(config, machines, report=door.front.tell, own_http=True) as node:
            await run_in_thread(partial(claim, has_started=True))
            host = node.cluster.host
            app = make_app(host, door.guard)
            node.install_admin(app, door.guard)
            prepare_door(host, door, siblings)
            async with (
                serving_cluster(app, node, guard_keys(app, guard)),
                serving(host, app, door, not_ready=node.unhealthy, warnings=warnings),
            ):
                if shares_late and shared_http is not None:
                    await door.share(shared_http)
                yield Listening(host, door.address)
