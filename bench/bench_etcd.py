"""How does the store compare with etcd?

    python bench/bench_etcd.py [--seconds 4] [--runs 3] [--record]

redis-benchmark against the store, alternating with etcd's gRPC client against etcd. Both use 100,000
keys and 16-byte values, and send to one server: for etcd its leader, for the store the first host.
The store's ranges divide these keys evenly. Before the reads, both systems get every key.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Missing, RunFailed, arguments
from bench.peers import etcd, redis_port, store
from bench.peers.processes import Servers
from multiraft.cli.scratch import scratch_folder

STORE = (("set", 64, (1, 256)), ("get", 64, (256,)), ("set", 1, (1,)))
"""Command, clients, and numbers of ranges."""


def bare(run: Callable[[], object]) -> Figures:
    """What `run` returns, or the first `Missing` or `RunFailed` inside whatever it raises."""
    try:
        figures: Figures = trio.run(run)  # type: ignore[arg-type]  # an async function
    except BaseExceptionGroup as group:
        found: BaseException = group.split((Missing, RunFailed))[0] or group
        while isinstance(found, BaseExceptionGroup):
            found = found.exceptions[0]
        raise found from None
    return figures


async def load_store(ranges: int, command: str, clients: int, seconds: float) -> Figures:
    with scratch_folder("store") as folder:
        async with store.open_store(folder, ranges, redis_port.key_names(), redis=True) as servers:
            first = Servers(servers.addresses[:1], servers.processes)
            if command == "get":
                await redis_port.fill(first)
            await redis_port.load(first, "set", 64, 1, 1)
            figures = await redis_port.load(first, command, clients, 1, seconds)
            return {**figures, "led_percent": store.led_percent(servers.http)}


async def load_etcd(command: str, clients: int, seconds: float) -> Figures:
    with scratch_folder("etcd") as folder:
        async with etcd.open_etcd(folder) as servers:
            if command == "get":
                etcd.fill(servers)
            etcd.load(servers, "set", 64, 1)
            return etcd.load(servers, command, clients, seconds)


def main() -> None:
    options = arguments(__doc__, seconds=4).parse_args()
    rows = []
    for command, clients, sizes in STORE:
        systems = [("multiraft", ranges, partial(load_store, ranges)) for ranges in sizes]
        for name, ranges, load in (*systems, ("etcd", 1, load_etcd)):
            row = {"load": command, "system": name, "groups": ranges, "outstanding": clients}
            rows.append((row, partial(bare, partial(load, command, clients, options.seconds))))
    Bench("etcd", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
