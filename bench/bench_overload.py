"""How many callers get a result in time when more come than the cluster can serve?

    python bench/bench_overload.py [--loads 0.5 1 2 5] [--runs 2] [--record]

Three hosts serve a machine whose `apply` sleeps for each entry, so the capacity is known and the hosts, not
this program, are the bottleneck. Proposals arrive at random, and their callers give up after a second.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import DEVNULL, Popen
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import ROOT, Bench, Figures, Row, arguments, percentile
from multiraft import Entry, MultiraftError, StateMachine, aio
from multiraft.cli.ports import free_ports

APPLY_S = 0.002
TIMEOUT_S = 1.0
RANGES = 12
SETTLING_S = 3.0
"""Of each load, before it is measured."""


class Sleeper(StateMachine):
    def __init__(self, _group: int) -> None:
        pass

    def apply(self, entries: list[Entry]) -> list[Any]:
        time.sleep(APPLY_S * len(entries))
        return [None] * len(entries)

    def snapshot(self) -> list[bytes]:
        return []

    def restore(self, chunks: Iterable[bytes]) -> None:
        list(chunks)


async def offer(cluster: Any, rate: float, seconds: float) -> Figures:
    latencies: list[float] = []
    due = began = time.monotonic()

    async def call(due: float) -> None:
        with suppress(TimeoutError, MultiraftError):
            async with asyncio.timeout_at(due + TIMEOUT_S):
                await cluster.propose(random.randbytes(8), b"x")
            if due > began + SETTLING_S:
                latencies.append(1000 * (time.monotonic() - due))

    async with asyncio.TaskGroup() as calls:
        while (due := due + random.expovariate(rate)) < began + SETTLING_S + seconds:
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            calls.create_task(call(due))
    latencies.sort()
    return {"goodput": len(latencies) / seconds, "p50_ms": percentile(latencies, 0.5) if latencies else 0.0}


async def offer_each(
    addresses: list[str], loads: Sequence[float], seconds: float
) -> list[tuple[Row, Figures]]:
    async with aio.connect_cluster(addresses) as cluster:
        await offer(cluster, 0.2 / APPLY_S, 1)  # the client learns its routes
        rates = [round(load / APPLY_S) for load in loads]
        return [({"offered": rate}, await offer(cluster, rate, seconds)) for rate in rates]


def measured(loads: Sequence[float], seconds: float) -> list[tuple[Row, Figures]]:
    places = [f"127.0.0.1:{port}" for port in free_ports(6)]
    peers, http = places[:3], places[3:]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as hosts:
        for number in range(3):
            command = [
                sys.executable,
                "-m",
                "multiraft",
                "serve",
                "--machines",
                "bench.bench_overload:Sleeper",
            ]
            command += ["--listen", peers[number], "--http", http[number], "--peers", ",".join(peers)]
            command += ["--data-dir", os.path.join(folder, str(number)), "--groups", str(RANGES)]
            hosts.callback(hosts.enter_context(Popen(command, cwd=ROOT, stdout=DEVNULL, stderr=DEVNULL)).kill)
        return asyncio.run(offer_each(http, loads, seconds))


def main() -> None:
    parser = arguments(__doc__, runs=2, seconds=5)
    parser.add_argument(
        "--loads", type=float, nargs="+", default=[0.5, 0.8, 1, 1.5, 2, 3, 5], help="times the capacity"
    )
    options = parser.parse_args()
    Bench("overload", options).measure_parts(lambda: measured(options.loads, options.seconds))


if __name__ == "__main__":
    main()
