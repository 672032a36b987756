"""Hosts of the store for tests: real sockets on loopback, real files."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import trio

from multiraft.cli.ports import free_ports
from multiraft.config import HostConfig
from multiraft.kv.config import RedisPort
from multiraft.kv.ranges import Ranges
from multiraft.kv.serve import Served, open_kv
from multiraft.types import Member

RANGES = Ranges([b"g", b"p"])


def config(folder: Path, *, listen: str = "127.0.0.1:0", **fields: Any) -> HostConfig:
    """Fast ticks; everything else as by default."""
    return HostConfig(
        data_dir=str(folder), listen=listen, http="127.0.0.1:0", **{"tick_interval_s": 0.03, **fields}
    )


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


@asynccontextmanager
async def open_one(
    where: Path | HostConfig,
    *,
    members: Sequence[Member] = (),
    ranges: Ranges = RANGES,
    redis: RedisPort | None = None,
    **fields: Any,
) -> AsyncIterator[tuple[Served, httpx.AsyncClient]]:
    """A host, and a client that speaks HTTP/2 to it. It may not be ready yet: `wait_ready`."""
    settings = where if isinstance(where, HostConfig) else config(where, **fields)
    async with (
        open_kv(settings, members=members, ranges=ranges, redis=redis) as served,
        httpx.AsyncClient(
            base_url=f"http://{served.http}",
            http1=False,
            http2=True,
            timeout=30,
            trust_env=False,
            verify=False,
        ) as client,
    ):
        yield served, client


async def wait_ready(*clients: httpx.AsyncClient) -> None:
    """Return when each host serves keys."""
    for client in clients:
        with trio.fail_after(30):
            while True:
                if (await client.get("/kv/x")).status_code != 503:
                    break
                await trio.sleep(0.01)


async def catch_up(host) -> None:
    """Wait until stale reads on this host see all acknowledged writes.

    A request through the host does not ensure that: a lagging replica passes it to the leader.
    """
    with trio.fail_after(60):
        for group in list(host.groups.values()):
            await group.read_barrier()


def three_hosts(folder: Path, **fields: Any) -> list[HostConfig]:
    """Configurations of three hosts that will know each other."""
    return [
        config(folder / str(place), listen=each, **fields) for place, each in enumerate(free_addresses(3))
    ]
