"""Does it pay that leaders follow their writers, and does it lower the peak of hosts that are short of CPU?

    python bench/bench_writers.py [--percent 20] [--peers] [--seconds 10] [--runs 1] [--record]

Two stores have three hosts and 48 ranges each: one with the defaults, and one whose leaders stay evenly
spread (`balance_leaders = false`). A moderate load through the first host draws the leaders there. Then each
host is limited to --percent of a core and saturated. The stores run side by side, because pauses would hide
the overload from the planner.
"""

from __future__ import annotations

import json
import random
import sys
import urllib.request
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Row, RunFailed, arguments
from bench.peers.processes import Servers
from bench.peers.store import HTTP_KEYS, open_store, request
from bench.shares import limited
from multiraft.cli.scratch import scratch_folder
from multiraft.types import DIRECTORY

RANGES, CLIENTS = 48, 63
MODERATE_PAUSE_S = 0.1
"""All clients write together, this often."""
FOLLOW_S = 35.0


def led_by_first(store: Servers) -> int:
    with urllib.request.urlopen(f"http://{store.addresses[0]}/admin/groups", timeout=30) as reply:
        return sum(
            each["role"] == "leader" and int(each["id"]) != DIRECTORY for each in json.load(reply)["groups"]
        )


async def write(addresses: Sequence[str], seconds: float, pause_s: float = 0) -> int:
    """Returns the number of writes."""
    count, until = 0, trio.current_time() + seconds

    async def client(address: str) -> None:
        nonlocal count
        host, _, port = address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            while trio.current_time() < until:
                await stream.send_all(request(random.choice(HTTP_KEYS).encode(), 16))
                if (reply := await stream.receive_some())[9:10] != b"2":
                    raise RunFailed(f"a write got {reply!r:.300}")
                count += 1
                if pause_s:
                    await trio.sleep(pause_s - trio.current_time() % pause_s)

    async with trio.open_nursery() as nursery:
        for number in range(CLIENTS):
            nursery.start_soon(client, addresses[number % len(addresses)])
    return count


async def measure(store: Servers, hosts: int, seconds: float, pause_s: float = 0) -> Figures:
    cpu_s, began = store.cpu_s(), trio.current_time()
    count = await write(store.addresses[:hosts], seconds, pause_s)
    return {
        "per_second": count / (trio.current_time() - began),
        "cpu_us": (store.cpu_s() - cpu_s) / count * 1e6,
        "led": await trio.to_thread.run_sync(led_by_first, store),
    }


async def once(options: Any) -> list[tuple[Row, Figures]]:
    stores: dict[str, Servers] = {}
    rows: list[tuple[Row, Figures]] = []

    async def compare(load: str, hosts: int, percent: float, pause_s: float = 0) -> None:
        figures: dict[str, float] = {}

        async def one(name: str) -> None:
            found = await measure(stores[name], hosts, options.seconds, pause_s)
            figures.update({f"{name}_{figure}": value for figure, value in found.items()})

        pids = [each.pid for store in stores.values() for each in store.processes]
        async with limited(pids, percent), trio.open_nursery() as nursery:
            for name in stores:
                nursery.start_soon(one, name)
        figures["ratio"] = figures["follow_per_second"] / figures["fixed_per_second"]
        rows.append(({"load": load + ", with --peers" * options.peers}, figures))

    async with AsyncExitStack() as stack:
        for name, balance in (("fixed", "false"), ("follow", "true")):
            folder = stack.enter_context(scratch_folder("bench"))
            opening = open_store(folder, RANGES, settings=[f"MULTIRAFT_BALANCE_LEADERS={balance}"])
            store = stores[name] = await stack.enter_async_context(opening)
            for words in () if options.peers else (["init"], ["set", "split_operations=0"]):
                command = [sys.executable, "-m", "multiraft", "cluster", *words, "--host", store.addresses[0]]
                await trio.run_process(command, capture_stdout=True)
        async with trio.open_nursery() as nursery:
            for store in stores.values():
                nursery.start_soon(write, store.addresses[:1], FOLLOW_S, MODERATE_PAUSE_S)
        await compare("moderate, through one host", 1, 0, MODERATE_PAUSE_S)
        peak = f"peak at {options.percent:g}% of a core, through"
        await compare(f"{peak} one host", 1, options.percent)
        await compare(f"{peak} all hosts", 3, options.percent)
        await compare(f"{peak} all hosts, later", 3, options.percent)
        await compare(f"{peak} one host, later", 1, options.percent)
    return rows


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=10)
    parser.add_argument("--percent", type=float, default=20, help="of a core, for each host; default: 20")
    parser.add_argument("--peers", action="store_true", help="without a directory group")
    options = parser.parse_args()
    Bench("writers", options).measure_parts(lambda: trio.run(once, options))


if __name__ == "__main__":
    main()
