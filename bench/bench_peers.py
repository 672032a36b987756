"""How do other systems do at the same work, on this machine, in the same run?

    python bench/bench_peers.py [--only multiraft] [--seconds 5] [--runs 3] [--record]

Three processes each, on loopback, writes of 16 bytes. Three kinds of rows:

inside  the load starts in the servers' own process, through the library's API:
        multiraft (1 group, and 48) and PySyncObj, which does not sync its journal to disk
http    64 and 256 clients, each with a connection, spread over the three servers, from one Python
        process beside them (peers/load.py): multiraft's key-value store

redis   redis-benchmark, 64 clients spread over the three servers, through multiraft's port for Redis'
        clients: SET and GET, one at a time and, with -P 16, sixteen

`server_cpu_us` is of all three servers, per write, and where the load comes from inside, of that
too; `generator_cpu_us` is what the load from outside took on the same processors.
bench_scaling.py has the comparison with etcd.
A system that is not installed is left out, with a word on how to install it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Missing, Row, RunFailed, arguments, bench_command
from bench.peers import redis_port, store, syncobj
from bench.peers.load import load
from multiraft.cli.scratch import scratch_folder

PAYLOAD = 16
WARMUP_S = 1.5
INSIDE = (1, 64, 256)
CLIENTS = (64, 256)
REDIS_GROUPS = (1, 16)


def multiraft_inside(groups: int, outstanding: int, seconds: float) -> Figures:
    got = bench_command(
        groups=groups, inflight=outstanding, payload=PAYLOAD, seconds=seconds, warmup=WARMUP_S
    )
    if got["latency_ms"]["p50"] is None:
        raise RunFailed(f"too few operations were done to say how long they take: {got['operations']}")
    return {
        "per_second": got["per_second"],
        "p50_ms": got["latency_ms"]["p50"],
        "p99_ms": got["latency_ms"]["p99"],
        "server_cpu_us": got["cpu_us_per_operation"],
        "generator_cpu_us": 0.0,
    }


def multiraft_http(groups: int, clients: int, seconds: float) -> Figures:
    async def run() -> Figures:
        with scratch_folder("store") as folder:
            async with store.open_store(folder, groups) as servers:
                return await load(
                    servers, lambda n: store.request(b"%08d" % n, PAYLOAD), clients, seconds, WARMUP_S
                )

    return bare(run)


def multiraft_redis(groups: int, command: str, pipeline: int, clients: int, seconds: float) -> Figures:
    async def run() -> Figures:
        with scratch_folder("store") as folder:
            keys = redis_port.key_names()
            async with store.open_store(folder, groups, keys, redis=True) as servers:
                if command == "get":
                    await redis_port.fill(servers)
                return await redis_port.load(servers, command, clients, pipeline, seconds)

    return bare(run)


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


def rows(seconds: float) -> list[tuple[Row, Callable[[], Figures]]]:
    found: list[tuple[Row, Callable[[], Figures]]] = []
    for outstanding in INSIDE:
        for groups in (1, 48):
            row = {"system": "multiraft", "load": "inside", "groups": groups, "outstanding": outstanding}
            found.append((row, partial(multiraft_inside, groups, outstanding, seconds)))
        row = {"system": "PySyncObj", "load": "inside", "groups": 1, "outstanding": outstanding}
        found.append((row, partial(syncobj.run, outstanding, PAYLOAD, seconds, WARMUP_S)))
    for clients in CLIENTS:
        for groups in (1, 48):
            row = {"system": "multiraft", "load": "http", "groups": groups, "outstanding": clients}
            found.append((row, partial(multiraft_http, groups, clients, seconds)))
    for pipeline, groups, command in product((1, 16), REDIS_GROUPS, ("set", "get")):
        each = command if pipeline == 1 else f"{command} -P {pipeline}"
        row = {"system": "multiraft", "load": f"redis {each}", "groups": groups, "outstanding": 64}
        found.append((row, partial(multiraft_redis, groups, command, pipeline, 64, seconds)))
    return found


def main() -> None:
    parser = arguments(__doc__, seconds=5)
    parser.add_argument("--only", choices=("multiraft", "PySyncObj"), help="one system")
    parser.add_argument("--load", choices=("inside", "http", "redis"), help="one kind of rows")
    options = parser.parse_args()
    wanted = [
        (row, once)
        for row, once in rows(options.seconds)
        if options.only in (None, row["system"]) and (options.load or row["load"]) in row["load"]
    ]
    Bench("peers", options).measure(wanted, warmup=False)


if __name__ == "__main__":
    main()
