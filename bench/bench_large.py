"""How does the store behave as it grows: loading, counting, backups, a restore, and replacing a host?

    python bench/bench_large.py [--megabytes 500] [--groups 1] [--steps backup,restore,replace] [--record]

Three hosts with default settings get random 1,000-byte values, in pipelines of 200 from two clients. Another
client writes every 20 ms throughout; its longest wait bounds a backup's pause from above. The increment
follows a change of 1% of the values. It needs disk space for about ten times the data.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, RunFailed, arguments, run_json
from bench.peers.store import led_percent
from multiraft.cli.ports import free_ports

CLI = (sys.executable, "-m", "multiraft")
PIPELINE = 200
READY_S = 600


class Host:
    def __init__(self, folder: Path, ports: list[int]) -> None:
        self.folder = folder
        self.listen, self.http, self.redis = (f"127.0.0.1:{port}" for port in ports)
        self.client = redis.Redis("127.0.0.1", ports[2], retry=Retry(NoBackoff(), 0), socket_timeout=120)
        self.process: subprocess.Popen[bytes] | None = None
        self.peak_mib = 0

    def start(self, *how: str, redis: bool = True) -> None:
        where = ("--listen", self.listen, "--http", self.http, *("--redis", self.redis) * redis)
        with open(f"{self.folder}.log", "ab") as log:
            self.process = subprocess.Popen(
                [*CLI, "serve", *where, "--data-dir", self.folder, *how], stderr=log
            )

    def wait_ready(self) -> None:
        deadline = time.monotonic() + READY_S
        with httpx.Client(trust_env=False) as client:
            while self.process and self.process.poll() is None and time.monotonic() < deadline:
                with suppress(httpx.TransportError):
                    if client.get(f"http://{self.http}/ready").is_success:
                        return
                time.sleep(0.1)
        raise RunFailed(Path(f"{self.folder}.log").read_text(encoding="utf-8")[-1000:])

    def kill(self) -> None:
        if self.process and self.process.poll() is None:
            status = Path(f"/proc/{self.process.pid}/status").read_text(encoding="utf-8")
            self.peak_mib = max(self.peak_mib, int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10)
            self.process.kill()
            self.process.wait()


def key_of(number: int) -> bytes:
    return blake2b(b"%d" % number, digest_size=16).digest()


def write(host: Host, numbers: range) -> None:
    for at in range(0, len(numbers), PIPELINE):
        batch = host.client.pipeline(transaction=False)
        for number in numbers[at : at + PIPELINE]:
            batch.set(key_of(number), os.urandom(1000))
        batch.execute()


class Run:
    def __init__(self, folder: Path, keys: int) -> None:
        ports = free_ports(15)
        self.hosts = [Host(folder / str(number), ports[number::5]) for number in range(5)]
        self.folder, self.keys, self.figures = folder, keys, dict[str, float]()

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        """Record the block's duration, and the longest wait of a writer meanwhile."""
        stop = threading.Event()

        def probe() -> float:
            waits = [0.0]
            while not stop.wait(0.02):
                sent = time.monotonic()
                self.hosts[0].client.set(key_of(len(waits) % 256), "x")
                waits.append(time.monotonic() - sent)
            return max(waits)

        with ThreadPoolExecutor(1) as pool:
            began, longest = time.monotonic(), pool.submit(probe)
            try:
                yield
            finally:
                stop.set()
            found = {f"{name}_s": time.monotonic() - began, f"{name}_wait_ms": 1000 * longest.result()}
        print(found, file=sys.stderr)
        self.figures |= found

    def load(self, groups: int) -> None:
        for host in self.hosts[:3]:
            host.start("--peers", ",".join(each.listen for each in self.hosts[:3]), "--groups", str(groups))
        for host in self.hosts[:3]:
            host.wait_ready()
        with self.timed("load"), ThreadPoolExecutor(2) as pool:
            for tenth in range(10):
                numbers, began = range(tenth, self.keys, 10), time.monotonic()
                list(pool.map(write, self.hosts, (numbers[::2], numbers[1::2])))
                self.figures[f"tenth_{tenth + 1}_per_second"] = len(numbers) / (time.monotonic() - began)
        self.figures["last_to_first"] = (
            self.figures["tenth_10_per_second"] / self.figures["tenth_1_per_second"]
        )
        self.figures["led_percent"] = led_percent([each.http for each in self.hosts[:3]], loaded=2)
        print(self.figures, file=sys.stderr)
        with self.timed("dbsize"):
            self.check_count(self.hosts[1])

    def check_count(self, host: Host) -> None:
        if (found := host.client.dbsize()) != self.keys:
            raise RunFailed(f"DBSIZE is {found!r} instead of {self.keys}")

    def backup(self) -> None:
        command = (*CLI, "backup", "--json", "--host", self.hosts[0].http)
        with self.timed("backup"):
            full = run_json([*command, f"{self.folder}/full"])
        write(self.hosts[0], range(0, self.keys, 100))
        with self.timed("increment"):
            more = run_json([*command, f"{self.folder}/increment", "--base", f"{self.folder}/full"])
        self.figures |= {"ranges": full["groups"], "increment_percent": 100 * more["bytes"] / full["bytes"]}

    def restore(self) -> None:
        host, began = self.hosts[4], time.monotonic()
        host.start("--restore", f"{self.folder}/increment")
        host.wait_ready()
        self.figures["restore_s"] = time.monotonic() - began
        self.check_count(host)
        host.kill()
        shutil.rmtree(host.folder)

    def replace(self) -> None:
        first, _, old, new, _ = self.hosts
        new.start("--join", first.listen)
        new.wait_ready()
        old.kill()
        with self.timed("replace"):
            run_json(
                [*CLI, "host", "replace", old.listen, "--with", new.http, "--host", first.http, "--json"]
            )
        self.check_count(new)


def measured(megabytes: int, groups: int, steps: list[str]) -> Figures:
    with TemporaryDirectory(prefix="large-") as folder:
        run = Run(Path(folder), 1000 * megabytes)
        try:
            run.load(groups)
            for step in steps:
                getattr(run, step)()
        finally:
            for host in run.hosts:
                host.kill()
    return run.figures | {"peak_mib": max(host.peak_mib for host in run.hosts)}


def main() -> None:
    parser = arguments(__doc__, runs=1)
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--groups", type=int, default=1)
    parser.add_argument("--steps", default="backup,restore,replace")
    options = parser.parse_args()
    once = partial(measured, options.megabytes, options.groups, options.steps.replace(",", " ").split())
    row = {"megabytes": options.megabytes, "groups": options.groups}
    Bench("large", options).measure([(row, once)], warmup=False)


if __name__ == "__main__":
    main()
