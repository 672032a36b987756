"""multiraft as a server: the key-value store of `multiraft serve`, over HTTP, or for Redis' clients."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.measure import ROOT
from bench.peers.processes import Servers, started, wait_ready
from multiraft.cli.ports import free_ports

MEMBERS = 3
PATIENCE_S = 60.0


def request(key: bytes, payload: int, address: str = "localhost") -> bytes:
    """A request that writes."""
    head = f"PUT /kv/{key.decode()} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {payload}\r\n\r\n"
    return head.encode() + bytes(payload)


@asynccontextmanager
async def open_store(
    folder: str,
    groups: int,
    keys: Sequence[str],
    *,
    redis: bool = False,
    flags: Sequence[str] = (),
    settings: Sequence[str] = (),
) -> AsyncIterator[Servers]:
    """Three hosts whose ranges are cut by `keys`; with `redis`, the addresses are those for Redis' clients.

    Raises: RunFailed.
    """
    ports = free_ports(3 * MEMBERS)
    hosts = [f"127.0.0.1:{port}" for port in ports[:MEMBERS]]
    https = [f"127.0.0.1:{port}" for port in ports[MEMBERS : 2 * MEMBERS]]
    doors = [f"127.0.0.1:{port}" for port in ports[2 * MEMBERS :]]
    cuts = [keys[len(keys) * number // groups] for number in range(1, groups)]
    commands = {
        f"{folder}/store{number}.log": (
            *(("env", f"MULTIRAFT_KV_BOUNDARIES={json.dumps(cuts)}") if cuts else ()),
            *("env", *settings),
            *(sys.executable, "-m", "multiraft", "serve", "--listen", host, "--http", http),
            *("--data-dir", f"{folder}/store{number}", "--peers", ",".join(hosts)),
            *("--cluster-id", "bench", "--redis", door, *flags),
        )
        for number, (host, http, door) in enumerate(zip(hosts, https, doors, strict=True))
    }
    assert ROOT.is_dir()
    async with started(commands) as processes:
        await wait_ready({http: request(b"ready", 1) for http in https}, list(commands), PATIENCE_S)
        probes = dict.fromkeys(https, b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await wait_ready(probes, list(commands), PATIENCE_S)
        yield Servers(doors if redis else https, processes)
