"""What do history and waiting readers cost writers, and do the readers keep idle ranges awake?

    python bench/bench_feeds.py [--readers 1000] [--seconds 11] [--cases plain wait] [--record]

Three hosts in one process, with 10 ranges. 64 tasks put 100-byte values into the first range. Each reader
waits for a key of its own that is never written: half of them in the busy range, the rest in the idle ones.
A long poll lasts 10 s, so shorter runs miss the cost of renewing it.

plain      no history and no readers
wait       readers in `db.wait`
elsewhere  the readers' keys are retained, and not the writers'
retained   all keys are retained
feeds      all keys are retained, and the readers are in `db.changes`

per_s    puts per second
cpu_us   CPU time of all three hosts per put
awake    idle ranges that were not quiescent at any of the samples, taken every 0.1 s
"""

from __future__ import annotations

import sys
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, arguments
from multiraft import HostConfig, Role
from multiraft.cluster import ClusterConfig
from multiraft.ranges import Database, open_database

CASES = ("plain", "wait", "elsewhere", "retained", "feeds")
BOUNDARIES = [b"r%d" % number for number in range(1, 10)]
WRITERS = 64


async def open_hosts(stack: AsyncExitStack) -> Database:
    hosts: list[Database] = []
    for name in "abc":
        host = HostConfig(
            data_dir=stack.enter_context(TemporaryDirectory()), listen="127.0.0.1:0", drain_s=0.1
        )
        join = [each.cluster.host.address for each in hosts]
        config = ClusterConfig(host=host, machine=name, join=join, boundaries=() if join else BOUNDARIES)
        hosts.append(await stack.enter_async_context(open_database(config)))
    cluster = hosts[0].cluster
    await cluster.configure(paused=True, ready_after_s=0)
    for group in [*cluster.router.table.groups]:
        await cluster.move(group, [each.cluster.host.address for each in hosts])
    while True:
        rows = cluster.router.table.groups.values()
        if all(sum(each.role is Role.VOTER for each in row.members) == len(hosts) for row in rows):
            return hosts[0]
        await trio.sleep(0.1)


async def read(db: Database, case: str, key: bytes, task_status: trio.TaskStatus[None]) -> None:
    if case == "wait":
        seen = await db.watch(key)
        task_status.started()
        await db.wait([seen])
    else:
        feed = db.changes(key, key + b"\0")
        await anext(feed)
        task_status.started()
        async for page in feed:
            assert not page.changes


async def measure(case: str, readers: int, seconds: float) -> Figures:
    async def write(key: bytes) -> None:
        nonlocal puts
        while True:
            await db.put(key, bytes(100))
            puts += 1

    puts, awake = 0, set[int]()
    async with AsyncExitStack() as stack:
        db = await open_hosts(stack)
        nursery = await stack.enter_async_context(trio.open_nursery())
        if case in CASES[2:]:
            await db.retain_changes(b"r" if case == "elsewhere" else b"", None, 3600)
        for number in range(readers if case in ("wait", "feeds") else 0):
            await nursery.start(read, db, case, b"r%d/%d" % (number % 2 and number % 9 + 1, number))
        for number in range(WRITERS):
            nursery.start_soon(write, b"k%d" % number)
        idle = [db.cluster.host.groups[db.cluster.router.ranges.find(key).group] for key in BOUNDARIES]
        await trio.sleep(2)
        puts, started, cpu = 0, time.perf_counter(), time.process_time()
        while (elapsed := time.perf_counter() - started) < seconds:
            awake.update(group.id for group in idle if not group.at_rest)
            await trio.sleep(0.1)
        figures = {
            "per_s": puts / elapsed,
            "cpu_us": 1e6 * (time.process_time() - cpu) / puts,
            "awake": len(awake),
        }
        nursery.cancel_scope.cancel()
    return figures


def main() -> None:
    parser = arguments(__doc__, runs=5)
    parser.add_argument("--readers", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=11)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    options = parser.parse_args()
    run = partial(trio.run, measure)
    Bench("feeds", options).measure(
        [
            ({"case": case, "readers": options.readers}, partial(run, case, options.readers, options.seconds))
            for case in options.cases
        ],
        warmup=False,
    )


if __name__ == "__main__":
    main()
