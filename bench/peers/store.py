"""multiraft as a server: the key-value store of `multiraft serve`, over HTTP, or for Redis' clients."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import httpx

from bench.peers.processes import Servers, wait_ready
from multiraft.cli.demo.cluster import open_cluster

MEMBERS = 3
PATIENCE_S = 60.0


def request(key: bytes, payload: int, address: str = "localhost") -> bytes:
    """A request that writes."""
    head = f"PUT /kv/{key.decode()} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {payload}\r\n\r\n"
    return head.encode() + bytes(payload)


def led_percent(http: Sequence[str], loaded: int = 1) -> float:
    """The share of all leaders that the first `loaded` of these hosts have.

    A write that has to be forwarded to its leader costs about half as much again, so every benchmark that
    sends its load to some hosts only reports this.
    """
    with httpx.Client(trust_env=False, timeout=PATIENCE_S) as client:
        pages = [client.get(f"http://{each}/metrics").text for each in http]
    led = [float(re.findall(r"(?m)^multiraft_groups_leading (\S+)", page)[0]) for page in pages]
    return 100 * sum(led[:loaded]) / sum(led)


def boundaries_option(folder: str, keys: Sequence[str]) -> str:
    """An option of `serve` that cuts the initial ranges at `keys`. They go into a configuration file."""
    path = Path(folder, "store.toml")
    path.write_text(f"[kv]\nboundaries = {json.dumps(keys)}\n", encoding="utf-8")
    return f"--config={path}"


@asynccontextmanager
async def open_store(
    folder: str, groups: int, keys: Sequence[str], *, redis: bool = False, flags: Sequence[str] = ()
) -> AsyncIterator[Servers]:
    """Three hosts whose ranges are cut by `keys`; with `redis`, the addresses are those for Redis' clients.

    Raises: RunFailed.
    """
    cuts = [keys[len(keys) * number // groups] for number in range(1, groups)]
    options = [*flags, boundaries_option(folder, cuts)] if cuts else flags
    async with open_cluster(folder, MEMBERS, begin=MEMBERS, options=options) as cluster:
        https, logs = [host.http for host in cluster.hosts], [host.log for host in cluster.hosts]
        for probe in (request(b"ready", 1), b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n"):
            await wait_ready(dict.fromkeys(https, probe), logs, PATIENCE_S)
        addresses = [host.door.address for host in cluster.hosts] if redis else https
        yield Servers(addresses, [host.child.process for host in cluster.hosts if host.child], https)
