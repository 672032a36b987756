"""How much of trio's throughput is left under asyncio and threads, and over a connection?

    python bench/bench_bridge.py [--in-flight 64] [--seconds 3] [--forms trio aio] [--record]

One host with one range, on disk. Each caller, a task or a thread, repeats one operation on its own key.
Without replication the host is at its fastest, so the bridge's share of the cost is at its highest.
`connect` is an asyncio client of a `multiraft serve` process.

per_s   operations per second
cpu_us  CPU time of the calling process per operation
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anyio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import ROOT, Bench, Figures, arguments
from multiraft import HostConfig, aio, log_to_stderr, ranges, sync
from multiraft.cli.ports import free_ports
from multiraft.cluster import ClusterConfig

FORMS = ("trio", "aio", "sync", "connect")
VALUE = bytes(100)


@ranges.function("add")
def add(item: ranges.Item, amount: int) -> None:
    item.value = b"%d" % (int(item.value or 0) + amount)


Operation = Callable[[Any, bytes], Any]
OPERATIONS: dict[str, Operation] = {
    "call": lambda db, key: db.call(add, key, 1),
    "put": lambda db, key: db.put(key, VALUE),
    "get": lambda db, key: db.get(key),
}


class Run:
    def __init__(self, db: Any, operation: Operation, seconds: float) -> None:
        self.db, self.operation, self.counts = db, operation, list[int]()
        self.started, self.cpu = time.perf_counter(), time.process_time()
        self.end = self.started + seconds

    async def task(self, key: bytes) -> None:
        count = 0
        while time.perf_counter() < self.end:
            await self.operation(self.db, key)
            count += 1
        self.counts.append(count)

    def thread(self, key: bytes) -> None:
        count = 0
        while time.perf_counter() < self.end:
            self.operation(self.db, key)
            count += 1
        self.counts.append(count)

    def figures(self) -> Figures:
        total, cpu_s = sum(self.counts), time.process_time() - self.cpu
        return {"per_s": total / (time.perf_counter() - self.started), "cpu_us": 1e6 * cpu_s / total}


async def with_tasks(opening: Any, operation: Operation, keys: list[bytes], seconds: float) -> Figures:
    async with opening as db:
        await db.batch([(add, key, 1) for key in keys])
        run = Run(db, operation, seconds)
        async with anyio.create_task_group() as tasks:
            for key in keys:
                tasks.start_soon(run.task, key)
        return run.figures()


def measure(form: str, operation: Operation, in_flight: int, seconds: float) -> Figures:
    keys = [b"key %d" % each for each in range(in_flight)]
    listen, http = "127.0.0.1:0", f"127.0.0.1:{free_ports(1)[0]}"
    with TemporaryDirectory() as folder:
        config = ClusterConfig(host=HostConfig(data_dir=folder, listen=listen))
        if form == "sync":
            with sync.open_database(config, [add]) as db, ThreadPoolExecutor(in_flight) as pool:
                db.batch([(add, key, 1) for key in keys])
                run = Run(db, operation, seconds)
                list(pool.map(run.thread, keys))
                return run.figures()
        if form != "connect":
            api, backend = (ranges, "trio") if form == "trio" else (aio, "asyncio")
            return anyio.run(
                with_tasks, api.open_database(config, [add]), operation, keys, seconds, backend=backend
            )
        command = f"-m multiraft serve --listen {listen} --http {http} --log-level error"
        command += " --functions bench.bench_bridge"
        with subprocess.Popen([sys.executable, *command.split(), "--data-dir", folder], cwd=ROOT) as server:
            try:
                return anyio.run(with_tasks, aio.connect([http]), operation, keys, seconds)
            finally:
                server.terminate()


def main() -> None:
    parser = arguments(__doc__, runs=5)
    parser.add_argument("--in-flight", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    options = parser.parse_args()
    log_to_stderr("error")
    rows = [
        (
            {"operation": name, "form": form, "in_flight": options.in_flight},
            partial(measure, form, operation, options.in_flight, options.seconds),
        )
        for name, operation in OPERATIONS.items()
        for form in options.forms
    ]
    Bench("bridge", options).measure(rows)


if __name__ == "__main__":
    main()
