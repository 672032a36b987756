"""What does a Python service get from multiraft, and from replicated PostgreSQL?

    python bench/bench_postgres.py [--only put hot] [--callers 64] [--seconds 3] [--runs 3] [--record]

One asyncio process works on 10,000 accounts, through `aio.connect` or asyncpg. Both clusters stay up and take
turns. "spread" divides the callers among three clients, one for each host. The totals are checked at the end.
Then one caller's get is measured in each of `--read-modes`, on new clusters.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import groupby, product
from pathlib import Path
from typing import Any

import asyncpg
import psutil
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import (
    ROOT,
    Bench,
    Figures,
    Missing,
    Others,
    Row,
    RunFailed,
    arguments,
    percentile,
    summed_up,
)
from bench.peers.bank import add
from bench.peers.postgres import open_postgres
from bench.peers.processes import Servers
from bench.peers.store import led_percent, open_store
from multiraft import aio
from multiraft.cli.scratch import scratch_folder

ACCOUNTS, RANGES = 10_000, 16
WORKLOADS = ("get", "put", "call", "local-batch", "batch", "transact", "hot")
READ_MODES = ("quorum", "lease")
CONNECTIONS_MAX = 64
"""To PostgreSQL. Further callers share them, as they share the open transactions of a multiraft client."""
NOTE = bytes(16)
SCHEMA = f"""
create table accounts (id int primary key, balance bigint default 0, note bytea);
insert into accounts select generate_series(0, {ACCOUNTS - 1});
create function transfer(a int, b int) returns void language plpgsql as $$ begin
  update accounts set balance = balance - 1 where id = a;
  update accounts set balance = balance + 1 where id = b;
end $$;
analyze accounts;
"""


def key(account: int) -> bytes:
    return b"%05d" % account


def changes(workload: str, a: int, b: int) -> list[tuple[int, int]]:
    return [(0, 1)] if workload == "hot" else [(a, -1), (b, 1)]


async def read_and_write(tx: Any, amounts: list[tuple[int, int]]) -> None:
    for account, amount in amounts:
        tx.put(key(account), b"%d" % (int(await tx.get(key(account))) + amount))


async def on_multiraft(db: Any, workload: str, a: int, b: int) -> None:
    if workload == "get":
        int(await db.get(key(a)))
    elif workload == "put":
        await db.put(key(a) + b"/note", NOTE)
    elif workload == "call":
        await db.call(add, key(a), 1)
    elif workload.endswith("batch"):
        await db.batch([(add, key(a), -1), (add, key(b), 1)])
    else:
        await db.transact(read_and_write, changes(workload, a, b))


async def on_postgres(shared: tuple[Any, asyncio.Lock], workload: str, a: int, b: int) -> None:
    async with shared[1]:
        # In order, or transfers would deadlock.
        await on_connection(shared[0], workload, min(a, b), max(a, b))


async def on_connection(link: Any, workload: str, a: int, b: int) -> None:
    if workload == "get":
        int(await link.fetchval("select balance from accounts where id = $1", a))
    elif workload == "put":
        await link.execute("update accounts set note = $2 where id = $1", a, NOTE)
    elif workload == "call":
        await link.fetchval("update accounts set balance = balance + 1 where id = $1 returning balance", a)
    elif workload.endswith("batch"):
        await link.execute("select transfer($1, $2)", a, b)
    else:
        async with link.transaction():
            for account, amount in changes(workload, a, b):
                old = await link.fetchval("select balance from accounts where id = $1 for update", account)
                await link.execute("update accounts set balance = $2 where id = $1", account, old + amount)


class System:
    """`added`: the sum of all balances, by the operations that have returned."""

    def __init__(self, operation: Any, pids: Sequence[int]) -> None:
        self._operation, self._servers, self.added = operation, [*map(psutil.Process, pids)], 0

    def cpu_s(self) -> float:
        return sum(sum(each.cpu_times()[:4]) for top in self._servers for each in [top, *top.children()])

    async def measure(
        self, links: Sequence[Any], workload: str, callers: int, seconds: float, accounts: int
    ) -> Figures:
        used = range(0, ACCOUNTS, ACCOUNTS // accounts)[:accounts]
        pools: Sequence[Sequence[int]] = [used]
        if workload == "local-batch":
            by_range = ([*same] for _, same in groupby(used, lambda account: account * RANGES // ACCOUNTS))
            pools = [same for same in by_range if len(same) > 1]

        async def call_in_turn(link: Any) -> None:
            while (sent := time.perf_counter()) < began + seconds:
                await self._operation(link, workload, *random.sample(random.choice(pools), 2))
                latencies.append(time.perf_counter() - sent)

        latencies: list[float] = []
        servers_s, client_s, began = self.cpu_s(), time.process_time(), time.perf_counter()
        await asyncio.gather(*(call_in_turn(links[each % len(links)]) for each in range(callers)))
        count = len(latencies)
        self.added += count * (workload in ("call", "hot"))
        return {
            "per_second": count / (time.perf_counter() - began),
            "client_cpu_us": (time.process_time() - client_s) / count * 1e6,
            "server_cpu_us": (self.cpu_s() - servers_s) / count * 1e6,
            "p50_ms": 1e3 * percentile(sorted(latencies), 0.5),
            "slowest": max(latencies) * count / sum(latencies),
        }


async def compare(
    options: Any, cases: list[Row], stores: list[Servers], url: str, pids: list[int]
) -> list[tuple[Row, list[Figures]]]:
    one, spread = (System(on_multiraft, [each.pid for each in store.processes]) for store in stores)
    theirs, addresses = System(on_postgres, pids), [stores[0].addresses[0], *stores[1].addresses]
    rows: list[tuple[Row, list[Figures]]] = []
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(aio.connect([each])) for each in addresses]
        most = min(max(case["callers"] for case in cases), CONNECTIONS_MAX)
        links = [await asyncpg.connect(url) for _ in range(most)]
        for link in links:
            stack.callback(link.terminate)
        await links[0].execute(SCHEMA)
        for first in range(0, ACCOUNTS, 500):
            for client in clients[:2]:
                await client.batch([(add, key(each), 0) for each in range(first, first + 500)])
        turns = {
            "postgres": partial(theirs.measure, [(link, asyncio.Lock()) for link in links]),
            "one": partial(one.measure, clients[:1]),
            "spread": partial(spread.measure, clients[1:]),
        }
        for case in cases:
            runs: list[Figures] = []
            for _ in range(options.runs):
                run: dict[str, float] = {}
                others = Others(lambda: one.cpu_s() + spread.cpu_s() + theirs.cpu_s())
                for name, turn in turns.items():
                    found = await turn(case["workload"], case["callers"], options.seconds, case["accounts"])
                    run |= {f"{name}_{figure}": value for figure, value in found.items()}
                    run[f"{name}_ratio"] = found["per_second"] / run["postgres_per_second"]
                run["one_led_percent"] = led_percent(stores[0].http)
                runs.append({**run, "others_percent": round(others.percent(), 1)})
            rows.append((case, runs))
        total = sum(
            [int(value) for client in clients[:2] async for name, value in client.scan() if name.isdigit()]
        )
        totals = total, await links[0].fetchval("select sum(balance) from accounts")
    if totals != (one.added + spread.added, theirs.added):
        raise RunFailed(f"the totals are {totals}, and should be {one.added + spread.added, theirs.added}")
    return rows


async def on_new_clusters(options: Any, cases: list[Row], *flags: str) -> list[tuple[Row, list[Figures]]]:
    keys = [key(each).decode() for each in range(ACCOUNTS)]
    with scratch_folder("bench") as first, scratch_folder("bench") as second, open_postgres() as postgres:
        store = partial(open_store, groups=RANGES, keys=keys, flags=("--functions=bench.peers.bank", *flags))
        async with store(first) as one, store(second) as spread:  # their leaders end up on different hosts
            return await trio.to_thread.run_sync(
                asyncio.run, compare(options, cases, [one, spread], *postgres)
            )


async def main(question: str, options: Any) -> None:
    bench = Bench(question, options)
    cases: list[Row] = [
        {"workload": workload, "callers": callers, "accounts": accounts}
        for workload, accounts, callers in product(options.only, options.accounts, options.callers)
    ]
    rows = await on_new_clusters(options, cases)
    for mode in options.read_modes if "get" in options.only else ():
        lone = {"workload": "get", "callers": 1, "accounts": ACCOUNTS, "read_mode": mode}
        rows += await on_new_clusters(options, [lone], f'--set=read_mode="{mode}"')
    bench.keep_all([(row, summed_up(runs)) for row, runs in rows])


def run(
    question: str, doc: str, only: Sequence[str], callers: Sequence[int], accounts: Sequence[int]
) -> None:
    parser = arguments(doc, seconds=3)
    parser.add_argument("--only", choices=WORKLOADS, nargs="+", default=only)
    parser.add_argument("--read-modes", choices=READ_MODES, nargs="*", default=READ_MODES)
    for name, least, default in (("callers", 1, callers), ("accounts", 2, accounts)):
        choices, metavar = range(least, ACCOUNTS + 1), f"{least}..{ACCOUNTS}"
        parser.add_argument(
            f"--{name}", type=int, choices=choices, metavar=metavar, nargs="+", default=default
        )
    options = parser.parse_args()
    if "local-batch" in options.only and min(options.accounts) < 2 * RANGES:
        parser.error(f"local-batch needs at least {2 * RANGES} accounts, so that ranges have two")
    os.chdir(ROOT)  # the hosts import their function from there
    try:
        trio.run(main, question, options)
    except (Missing, RunFailed) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    run("postgres", __doc__, WORKLOADS, [64], [ACCOUNTS])
