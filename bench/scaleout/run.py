"""One run of `bench_scaleout.py`, with the multiraft that this interpreter has. Prints its figures as JSON.

python run.py HOSTS
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import combinations
from pathlib import Path
from typing import Any

from counter import add
from slow_motion import FACTOR, Clock

from multiraft import aio

HERE = Path(__file__).resolve().parent
MACHINES = 3
RANGES, CALLERS, KEYS = 6, 32, 300
"""Ranges and callers per host, and keys per range."""
WARM_S, MEASURED_S, STEADY_S, LIMIT_S = 2.0, 6.0, 8.0, 600.0
FIXED = {"split_bytes": 0, "split_share": 0, "split_operations": 0, "merge_after_s": 0, "ready_after_s": 0}

opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Store:
    """Host processes on three pretended machines."""

    def __init__(self, size: int, ranges: int, folder: str, command: list[str]) -> None:
        self.size, self.ranges, self._folder, self._command = size, ranges, folder, command
        self._ip = f"127.{random.randrange(128, 192)}.{random.randrange(256)}.1"
        self.processes: list[subprocess.Popen[bytes]] = []

    def http(self, host: int) -> str:
        return f"{self._ip}:{8000 + host}"

    def ask(self, path: str, body: object = None, host: int = 0) -> str:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        with opener.open(urllib.request.Request(f"http://{self.http(host)}{path}", data, headers)) as reply:
            return str(reply.read().decode())

    def status(self) -> Any:
        return json.loads(self.ask("/admin/cluster"))

    def start(self) -> None:
        """Three hosts at a time, which every release can take. The planner begins when all are there."""
        for first in range(0, self.size, MACHINES):
            hosts = range(first, first + MACHINES)
            self.processes += map(self._started, hosts)
            for host in hosts:
                until(self.ask, "/ready", None, host)
            if not first:
                until(self.ask, "/admin/cluster/init", {})
                until(self.ask, "/admin/cluster/settings", {**FIXED, "gone_after_s": 12, "paused": True})
        self.ask("/admin/cluster/settings", {"paused": False})
        self.settle()

    def _started(self, host: int) -> subprocess.Popen[bytes]:
        peers = [f"{self._ip}:{7000 + each}" for each in range(MACHINES)]
        options = [f"--listen={self._ip}:{7000 + host}", f"--http={self.http(host)}", "--functions=counter"]
        options += [f"--data-dir={self._folder}/{host}", f"--machine=m{host % MACHINES}"]
        environment = dict(os.environ, MULTIRAFT_SEGMENT_BYTES=str(16 << 20))
        if host < MACHINES:
            environment["MULTIRAFT_KV_BOUNDARIES"] = json.dumps([f"{n:04d}" for n in range(1, self.ranges)])
        options += [f"--peers={','.join(peers)}" if host < MACHINES else f"--join={peers[0]}"]
        with open(f"{self._folder}/{host}.log", "wb") as log:
            command = [sys.executable, *self._command, "serve", *options]
            return subprocess.Popen(command, stdout=log, stderr=log, cwd=HERE, env=environment)

    def settle(self) -> None:
        seen, since = None, time.monotonic()

        def is_steady() -> bool:
            nonlocal seen, since
            status = self.status()
            now = [each["hosts"] for each in status["groups"]], [each["leading"] for each in status["hosts"]]
            if now != seen or status["waiting"] or not all(each["copies"] for each in status["hosts"]):
                seen, since = now, time.monotonic()
            return time.monotonic() > since + STEADY_S

        until(is_steady)

    def peers(self) -> float:
        pairs = {pair for each in self.status()["groups"] for pair in combinations(sorted(each["hosts"]), 2)}
        return 2 * len(pairs) / self.size

    def frames(self) -> float:
        text = "".join(self.ask("/metrics", host=host) for host in range(self.size))
        return sum(map(float, re.findall(r"(?m)^multiraft_sent_frames_total\S* (\S+)$", text)))


def until(check: Callable[..., object], *arguments: object) -> None:
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        with suppress(OSError):
            if check(*arguments):
                return
        time.sleep(0.25)
    sys.exit(f"{check.__name__}{arguments} did not succeed within {LIMIT_S:.0f} s")


@contextmanager
def started(size: int, ranges: int, folder: str, command: list[str]) -> Iterator[Store]:
    store = Store(size, ranges, folder, command)
    try:
        store.start()
        yield store
    finally:
        for process in store.processes:
            process.kill()
            process.wait()


def key(range_: int, number: int | None = None) -> bytes:
    return b"%04d/%03d" % (range_, random.randrange(KEYS) if number is None else number)


async def measure(store: Store, clients: list[Any], workload: str) -> tuple[float, float]:
    """Operations a second and host at full speed, and frames per operation."""
    done, is_over = 0, False

    async def call(db: Any) -> None:
        nonlocal done
        await asyncio.sleep(random.random() / 2)
        while not is_over:
            one, other = map(key, random.sample(range(store.ranges), 2))
            if workload == "batch":
                await db.batch([(add, one, -1), (add, other, 1)])
            else:
                await (db.get(one) if workload == "get" else db.put(one + b"+", bytes(16)))
            done += 1

    frames = await asyncio.to_thread(store.frames)
    async with asyncio.TaskGroup() as callers:
        for number in range(CALLERS * store.size):
            callers.create_task(call(clients[number % len(clients)]))
        await asyncio.sleep(WARM_S)
        before, began = done, time.monotonic()
        await asyncio.sleep(MEASURED_S)
        rate, is_over = (done - before) / (time.monotonic() - began), True
    return rate * FACTOR / store.size, (await asyncio.to_thread(store.frames) - frames) / done


async def load(store: Store, clock: Clock) -> dict[str, float]:
    figures = {"peers": await asyncio.to_thread(store.peers)}
    async with AsyncExitStack() as stack:
        connections = (aio.connect([store.http(host)], attempt_s=100) for host in range(store.size))
        clients = [await stack.enter_async_context(each) for each in connections]
        await clients[0].put_many([(key(r, n), b"0") for r in range(store.ranges) for n in range(KEYS)])
        for _ in range(3):  # until hosts and clients know the leaders
            await asyncio.gather(*[db.get(key(each)) for db in clients for each in range(store.ranges)])
            # A function's first calls on a host run in workers. In slow motion they would fill the whole run.
            await asyncio.gather(*[clients[0].call(add, key(each), 0) for each in range(store.ranges)])
        await asyncio.to_thread(clock.slow_down)
        for name in ("put", "get", "batch"):
            figures[name], figures[f"{name}_frames"] = await measure(store, clients, name)
        figures["put_one"], _ = await measure(store, clients[:1], "put")
    return figures


def main(size: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="scaleout-") as folder:
        clock = Clock.create(f"{folder}/clock", max(1, size / 12))
        vars(time).update(time_ns=clock.wall_ns)  # hosts refuse requests that were stamped in their future
        with started(size, RANGES * size, folder, [str(HERE / "slow_motion.py"), f"{folder}/clock"]) as store:
            return asyncio.run(load(store, clock))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    print(json.dumps(main(int(sys.argv[1]))))
