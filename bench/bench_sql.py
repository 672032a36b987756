"""How fast is a SQLite database per tenant, against a schema per tenant in replicated PostgreSQL?

    python bench/bench_sql.py [--tenants 750] [--seconds 3] [--runs 3] [--record]

One asyncio process has 64 calls in flight, through `Tenant` or asyncpg. Each inserts or reads one row of a
random tenant, among all or among 50. Both clusters stay up and take turns. The rows are counted at the end.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import asyncpg

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_large import Host
from bench.measure import Bench, Figures, Missing, Row, RunFailed, arguments, summed_up
from bench.peers.postgres import open_postgres
from multiraft import aio
from multiraft.cli.ports import free_ports
from multiraft.sqlite import Tenant

CALLERS = 64
FEW = 50
TABLE = "CREATE TABLE {table} (id {key} PRIMARY KEY, item TEXT, created TIMESTAMP DEFAULT CURRENT_TIMESTAMP)"
INSERT = "INSERT INTO {table} (item) VALUES ($1)"
READ = "SELECT item FROM {table} WHERE id = $1"
COUNT = "SELECT count(*) FROM {table}"
ITEM = "0123456789abcdef"

Call = Callable[[int, int], Awaitable[object]]
"""Takes the number of its caller, and that of a tenant."""


class Ours:
    def __init__(self, cluster: Any) -> None:
        self._cluster, self.inserted = cluster, Counter[int]()

    async def create(self, _: int, tenant: int) -> None:
        await (db := Tenant(self._cluster, str(tenant))).create()
        await db.migrate([TABLE.format(table="orders", key="INTEGER")])

    async def insert(self, _: int, tenant: int) -> None:
        await Tenant(self._cluster, str(tenant)).execute(INSERT.format(table="orders"), [ITEM])
        self.inserted[tenant] += 1

    async def read(self, _: int, tenant: int) -> None:
        await Tenant(self._cluster, str(tenant)).query(READ.format(table="orders"), [1])

    async def count(self, tenant: int) -> int:
        return int((await Tenant(self._cluster, str(tenant)).query(COUNT.format(table="orders"))).rows[0][0])


class Theirs:
    def __init__(self, links: list[Any]) -> None:
        self._links, self.inserted = links, Counter[int]()

    async def create(self, caller: int, tenant: int) -> None:
        table = TABLE.format(table=f"t{tenant}.orders", key="BIGSERIAL")
        await self._links[caller].execute(f"CREATE SCHEMA t{tenant}; {table}")

    async def insert(self, caller: int, tenant: int) -> None:
        await self._links[caller].execute(INSERT.format(table=f"t{tenant}.orders"), ITEM)
        self.inserted[tenant] += 1

    async def read(self, caller: int, tenant: int) -> None:
        await self._links[caller].fetch(READ.format(table=f"t{tenant}.orders"), 1)

    async def count(self, tenant: int) -> int:
        return int(await self._links[0].fetchval(COUNT.format(table=f"t{tenant}.orders")))


async def rate_of(call: Call, tenants: Iterator[int]) -> float:
    async def call_in_turn(caller: int) -> int:
        return len([await call(caller, tenant) for tenant in tenants])

    began = time.perf_counter()
    return sum(await asyncio.gather(*map(call_in_turn, range(CALLERS)))) / (time.perf_counter() - began)


def at_random(count: int, seconds: float) -> Iterator[int]:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        yield random.randrange(count)


async def compare(options: Any, addresses: list[str], url: str) -> list[tuple[Row, list[Figures]]]:
    rows: list[tuple[Row, list[Figures]]] = []
    async with AsyncExitStack() as stack:
        links = [await asyncpg.connect(url) for _ in range(CALLERS)]
        for link in links:
            stack.callback(link.terminate)
        systems = Theirs(links), Ours(await stack.enter_async_context(aio.connect_cluster(addresses)))
        for system in systems:
            await rate_of(system.create, iter(range(options.tenants)))
        for workload in ("insert", "read"):
            for count in (min(FEW, options.tenants), options.tenants):
                runs: list[Figures] = []
                turn = partial(at_random, count, options.seconds)
                for _ in range(options.runs):
                    theirs, ours = [await rate_of(getattr(each, workload), turn()) for each in systems]
                    runs.append({"postgres_per_second": theirs, "per_second": ours, "ratio": ours / theirs})
                rows.append(({"workload": workload, "tenants": count}, runs))
        for system in systems:
            for tenant in range(options.tenants):
                if await system.count(tenant) != system.inserted[tenant]:
                    raise RunFailed(f"tenant {tenant} does not have its {system.inserted[tenant]} rows")
    return rows


def measure(options: Any) -> None:
    bench = Bench("sql", options)
    with TemporaryDirectory(prefix="sql-") as folder, open_postgres() as (url, _):
        hosts = [Host(Path(folder, str(number)), free_ports(3)) for number in range(3)]
        peers = ",".join(each.listen for each in hosts)
        try:
            for host in hosts:
                host.start("--machines=multiraft.sqlite:Tenants", "--groups=0", "--peers", peers, redis=False)
            for host in hosts:
                host.wait_ready()
            rows = asyncio.run(compare(options, [each.http for each in hosts], url))
        finally:
            for host in hosts:
                host.kill()
    bench.keep_all([(row, summed_up(runs)) for row, runs in rows])


if __name__ == "__main__":
    parser = arguments(__doc__, seconds=3)
    parser.add_argument("--tenants", type=int, default=750)
    try:
        measure(parser.parse_args())
    except (Missing, RunFailed) as error:
        sys.exit(str(error))
