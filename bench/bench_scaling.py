"""How does throughput change with the number of groups, and how does the store compare with etcd?

    python bench/bench_scaling.py [--baseline PYTHON] [--only engine] [--record]

engine  `multiraft bench` with 1 to 10,000 groups. It alternates with the pure Python build or, with
        --baseline, with the multiraft that another interpreter has installed.
etcd    redis-benchmark against the store, alternating with etcd's gRPC client against etcd. Both use 100,000
        keys and 16-byte values, and send to one server: for etcd its leader, for the store the first host.
        The store's ranges divide these keys evenly. Before the reads, both systems get every key.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_peers import bare
from bench.measure import Bench, Figures, arguments, run_json
from bench.peers import etcd, redis_port, store
from bench.peers.processes import Servers
from multiraft.cli.scratch import scratch_folder
from multiraft.compiled import BUILD

ENGINE = ((1, 1024), (48, 1024), (1000, 1024), (10_000, 8192))
"""Groups, and writes in flight."""
STORE = (("set", 64, (1, 256)), ("get", 64, (256,)), ("set", 1, (1,)))
"""Command, clients, and numbers of ranges."""


def engine(python: list[str], groups: int, inflight: int, seconds: float) -> Figures:
    options = f"--groups {groups} --inflight {inflight} --seconds {seconds} --warmup 2 --json"
    # Without PYTHONSAFEPATH another interpreter would import this checkout.
    got = run_json(["env", "PYTHONSAFEPATH=1", *python, "-m", "multiraft", "bench", *options.split()])
    return {"per_second": got["per_second"], "server_cpu_us": got["cpu_us_per_operation"]}


async def load_store(ranges: int, command: str, clients: int, seconds: float) -> Figures:
    with scratch_folder("store") as folder:
        async with store.open_store(folder, ranges, redis_port.key_names(), redis=True) as servers:
            first = Servers(servers.addresses[:1], servers.processes)
            if command == "get":
                await redis_port.fill(first)
            await redis_port.load(first, "set", 64, 1, 1)
            return await redis_port.load(first, command, clients, 1, seconds)


async def load_etcd(command: str, clients: int, seconds: float) -> Figures:
    with scratch_folder("etcd") as folder:
        async with etcd.open_etcd(folder) as servers:
            if command == "get":
                etcd.fill(servers)
            etcd.load(servers, "set", 64, 1)
            return etcd.load(servers, command, clients, seconds)


def main() -> None:
    parser = arguments(__doc__, seconds=4)
    parser.add_argument("--baseline", metavar="PYTHON", help="an interpreter with another multiraft")
    parser.add_argument("--baseline-name", default="previous release", help="its name in tables")
    parser.add_argument("--only", choices=("engine", "etcd"))
    options = parser.parse_args()
    builds = {BUILD: [sys.executable]}
    if options.baseline:
        builds[options.baseline_name] = [options.baseline]
    else:
        builds["pure Python"] = ["MULTIRAFT_BUILD=python", sys.executable]
    rows = []
    for groups, inflight in ENGINE if options.only != "etcd" else ():
        for name, python in builds.items():
            row = {"load": "engine", "system": name, "groups": groups, "outstanding": inflight}
            rows.append((row, partial(engine, python, groups, inflight, options.seconds)))
    for command, clients, sizes in STORE if options.only != "engine" else ():
        systems = [("multiraft", ranges, partial(load_store, ranges)) for ranges in sizes]
        for name, ranges, load in (*systems, ("etcd", 1, load_etcd)):
            row = {"load": command, "system": name, "groups": ranges, "outstanding": clients}
            rows.append((row, partial(bare, partial(load, command, clients, options.seconds))))
    Bench("scaling", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
