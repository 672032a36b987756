"""A cluster of `multiraft serve` processes on this machine, and the clients of each host. Also for bench/."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import attrs
import httpx
import trio

from multiraft.cli.children import Child, start_child
from multiraft.cli.demo.redis_door import RedisDoor
from multiraft.cli.ports import free_ports

REQUEST_TIMEOUT_S = 45.0
"""Longer than a host tries, as the host's answer says more than a timeout."""
POLL_S = 0.05
CONNECTIONS_PER_HOST = 32


@attrs.define(eq=False)
class ClusterHost:
    """One host process. `child` is None while it is down."""

    name: str
    listen: str
    http: str
    data_dir: str
    log: str
    client: httpx.AsyncClient
    door: RedisDoor
    arguments: Sequence[str]
    """What it is told of the cluster."""
    child: Child | None = None


class Cluster:
    """Its hosts, started and killed."""

    def __init__(self, hosts: Sequence[ClusterHost]) -> None:
        self.hosts = hosts

    @property
    def up(self) -> list[ClusterHost]:
        return [host for host in self.hosts if host.child is not None]

    async def start(self, host: ClusterHost) -> None:
        """Start its process; it does not answer yet."""
        assert host.child is None
        host.child = await start_child(
            host.name,
            "multiraft",
            [
                *("serve", "--watch-stdin", "--listen", host.listen, "--http", host.http),
                *("--redis", host.door.address, "--data-dir", host.data_dir, *host.arguments),
            ],
            host.log,
        )

    async def kill(self, host: ClusterHost) -> None:
        """SIGKILL. On return nothing of it is left."""
        child, host.child = host.child, None
        if child is not None:
            await child.kill()

    async def stop(self, host: ClusterHost) -> None:
        """Have it end in order, and wait for that."""
        child, host.child = host.child, None
        if child is not None:
            await child.stop()

    async def groups(self, host: ClusterHost) -> list[Mapping[str, Any]]:
        """The rows of its `/admin/status`; none if it does not answer.

        Raises:
            ChildFailed: Its process has ended although nobody killed it.
        """
        if host.child is not None:
            host.child.check_running()
        try:
            response = await host.client.get("/admin/status", params={"limit": 10_000})
        except httpx.TransportError:
            return []
        return list(response.json()["groups"]) if response.status_code == 200 else []

    async def wait_leaders(self, groups: int) -> None:
        """Return when every host that is up has all the groups and knows a leader of each."""
        for host in self.up:
            while not _complete(await self.groups(host), groups):  # noqa: ASYNC110 - in another process
                await trio.sleep(POLL_S)


def _complete(rows: Sequence[Mapping[str, Any]], groups: int) -> bool:
    return len(rows) == groups and all(row["leader"] is not None for row in rows)


@asynccontextmanager
async def open_cluster(
    folder: str, count: int, *, begin: int, options: Sequence[str] = ()
) -> AsyncIterator[Cluster]:
    """Hosts with folders below `folder`, of which the first `begin` are started; all are killed at the end.

    Args:
        count: Of hosts. Those that are started later join the others.
        options: More options of `serve` for the hosts that are started first.
    """
    ports = free_ports(3 * count)
    listen = [f"127.0.0.1:{ports.pop()}" for _ in range(count)]
    founding = ["--peers", ",".join(listen[:begin]), *options]
    hosts = [
        ClusterHost(
            name=f"host {number}",
            listen=listen[number - 1],
            http=(http := f"127.0.0.1:{ports.pop()}"),
            data_dir=f"{folder}/host{number}",
            log=f"{folder}/host{number}.log",
            door=RedisDoor(f"127.0.0.1:{ports.pop()}"),
            client=httpx.AsyncClient(
                base_url=f"http://{http}",
                timeout=REQUEST_TIMEOUT_S,
                limits=httpx.Limits(
                    max_connections=CONNECTIONS_PER_HOST, max_keepalive_connections=CONNECTIONS_PER_HOST
                ),
                trust_env=False,
                verify=False,
            ),
            arguments=["--cluster-id", "demo", *(founding if number <= begin else ["--join", listen[0]])],
        )
        for number in range(1, count + 1)
    ]
    cluster = Cluster(hosts)
    try:
        for host in hosts[:begin]:
            await cluster.start(host)
        yield cluster
    finally:
        with trio.CancelScope(shield=True):
            for host in hosts:
                await cluster.kill(host)
                await host.client.aclose()
                await host.door.aclose()
