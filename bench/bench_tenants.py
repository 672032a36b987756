"""What do thousands of SQLite tenants cost, and how soon is a killed host ready?

    python bench/bench_tenants.py [--tenants 5000] [--seconds 5] [--record]

Three hosts serve docs/examples/tenants.py with default settings and a limit of 1,024 open files. One client
has 64 calls in flight. It creates each tenant with a table, then inserts and reads single rows: in 50
tenants, whose files stay open, and in all. Then a host is killed, and each of its replicas is counted.
"""

from __future__ import annotations

import os
import random
import resource
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_large import Host
from bench.measure import ROOT, Bench, Figures, RunFailed, arguments
from multiraft.cli.ports import free_ports
from multiraft.cluster import connect_cluster

CALLERS = 64
FEW = 50
FILES = 1024


async def rate_of(call: Callable[[bytes], Awaitable[object]], tenants: Iterable[bytes]) -> float:
    async def caller() -> None:
        nonlocal done
        for tenant in shared:
            await call(tenant)
            done += 1

    shared, done, began = iter(tenants), 0, time.monotonic()
    async with trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(caller)
    return done / (time.monotonic() - began)


def at_random(tenants: list[bytes], seconds: float) -> Iterator[bytes]:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        yield random.choice(tenants)


async def run(hosts: list[Host], count: int, seconds: float) -> dict[str, float]:
    async def create(tenant: bytes) -> None:
        await cluster.create_range(tenant, tenant + b"\0")
        await cluster.propose(tenant, b'["CREATE TABLE t (id INTEGER PRIMARY KEY, v)"]')

    async def write(tenant: bytes) -> None:
        await cluster.propose(tenant, b'["INSERT INTO t (v) VALUES (?)", "0123456789abcdef"]')
        rows[tenant] += 1

    async def read(tenant: bytes) -> None:
        await cluster.query(tenant, ["SELECT v FROM t WHERE id = ?", 1])

    async def verify(tenant: bytes) -> None:
        if await cluster.query(tenant, ["SELECT count() FROM t"], stale=True) != [[rows[tenant]]]:
            raise RunFailed(f"tenant {tenant!r} does not have its {rows[tenant]} rows")

    tenants, rows = [b"%06d" % number for number in range(count)], Counter[bytes]()
    how = (
        "--machines=docs.examples.tenants:Tenant",
        "--groups=0",
        "--peers",
        ",".join(each.listen for each in hosts),
    )
    for host in hosts:
        host.start(*how, redis=False)
    for host in hosts:
        host.wait_ready()
    async with connect_cluster([each.http for each in hosts]) as cluster:
        figures = {"creates_per_second": await rate_of(create, tenants)}
        for name, some in (("few", tenants[:FEW]), ("all", tenants)):
            figures[f"{name}_reads_per_second"] = await rate_of(read, at_random(some, seconds))
            figures[f"{name}_writes_per_second"] = await rate_of(write, at_random(some, seconds))
    figures["descriptors"] = max(
        len(os.listdir(f"/proc/{each.process.pid}/fd")) for each in hosts if each.process
    )
    hosts[0].kill()
    began = time.monotonic()
    hosts[0].start(*how, redis=False)
    hosts[0].wait_ready()
    figures["ready_s"] = time.monotonic() - began
    async with connect_cluster([hosts[0].http], direct=False) as cluster:
        await rate_of(verify, tenants)
    return figures


def measured(tenants: int, seconds: float) -> Figures:
    with TemporaryDirectory(prefix="tenants-") as folder:
        hosts = [Host(Path(folder, str(number)), free_ports(3)) for number in range(3)]
        try:
            figures = trio.run(run, hosts, tenants, seconds)
        finally:
            for host in hosts:
                host.kill()
    return figures | {"peak_mib": max(host.peak_mib for host in hosts)}


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=5)
    parser.add_argument("--tenants", type=int, default=5000)
    options = parser.parse_args()
    os.chdir(ROOT)
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
    once = partial(measured, options.tenants, options.seconds)
    Bench("tenants", options).measure([({"tenants": options.tenants}, once)], warmup=False)


if __name__ == "__main__":
    main()
