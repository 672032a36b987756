"""etcd: three members on loopback with default settings, loaded through its gRPC client (etcd_load.go)."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache

import httpx

from bench.measure import ROOT, Figures, Missing, RunFailed, run_json
from bench.peers.processes import Servers, started, wait_ready
from bench.peers.redis_port import KEYS
from multiraft.cli.ports import free_ports

MEMBERS = 3
PATIENCE_S = 30.0
HOW_TO_INSTALL = "apt-get install etcd-server golang-go golang-etcd-server-dev"


def request(key: bytes, payload: int, address: str = "etcd") -> bytes:
    """A write through the JSON gateway, to see whether a member is ready."""
    fields = {"key": base64.b64encode(key).decode(), "value": base64.b64encode(bytes(payload)).decode()}
    body = json.dumps(fields).encode()
    head = f"POST /v3/kv/put HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


@asynccontextmanager
async def open_etcd(folder: str) -> AsyncIterator[Servers]:
    """Raises: Missing, RunFailed."""
    binary = shutil.which("etcd")
    if binary is None:
        raise Missing(f"etcd is not installed ({HOW_TO_INSTALL})")
    ports = free_ports(2 * MEMBERS)
    clients = [f"127.0.0.1:{port}" for port in ports[:MEMBERS]]
    peers = [f"http://127.0.0.1:{port}" for port in ports[MEMBERS:]]
    everybody = ",".join(f"m{number}={peer}" for number, peer in enumerate(peers))
    commands = {
        f"{folder}/etcd{number}.log": (
            *(binary, "--name", f"m{number}", "--data-dir", f"{folder}/etcd{number}"),
            *("--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}"),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", everybody, "--initial-cluster-state", "new", "--log-level", "error"),
        )
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True))
    }
    async with started(commands) as processes:
        await wait_ready({client: request(b"ready", 1) for client in clients}, list(commands), PATIENCE_S)
        yield Servers(clients, processes)


@cache
def generator() -> str:
    """Build the load generator from Debian's Go sources. Raises: Missing."""
    binary = str(ROOT / "build" / "etcd_load")
    env = {**os.environ, "GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
    try:
        subprocess.run(["go", "build", "-o", binary, ROOT / "bench/peers/etcd_load.go"], env=env, check=True)
    except (OSError, subprocess.CalledProcessError):
        raise Missing(f"etcd's Go client cannot be built ({HOW_TO_INSTALL})") from None
    return binary


def fill(servers: Servers) -> None:
    """Write every key that `load` uses. Raises: Missing, RunFailed."""
    options = f"-endpoint {servers.addresses[0]} -command fill -keys {KEYS}"
    run_json(["timeout", str(4 * PATIENCE_S), generator(), *options.split()])


def load(servers: Servers, command: str, clients: int, seconds: float) -> Figures:
    """Send `command` (set or get) to the leader. Raises: Missing, RunFailed."""
    for address in servers.addresses:
        if "\netcd_server_is_leader 1" in httpx.get(f"http://{address}/metrics", trust_env=False).text:
            break
    else:
        raise RunFailed("etcd has no leader")
    options = f"-endpoint {address} -command {command} -clients {clients} -keys {KEYS} -seconds {seconds}"
    binary, before = generator(), servers.cpu_s()
    got = run_json(["timeout", str(seconds + PATIENCE_S), binary, *options.split()])
    got["server_cpu_us"] = (servers.cpu_s() - before) / got.pop("operations") * 1e6
    return got
