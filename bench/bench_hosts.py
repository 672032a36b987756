"""How long do many hosts take to start, and what does each cost while idle?

    python bench/bench_hosts.py [--hosts 3 12 24 48] [--separate] [--seconds 20] [--runs 1]

Three machines of `multiraft serve --hosts N` are started at once, with six ranges per host. With --separate
each host is a command of its own, and all are started at once. A cluster is *ready* when every host answers
`/ready`, and *settled* when every host has replicas and neither replicas nor leaders have moved for a while.
Idle figures are per host: the mean, and the busiest, which leads the directory group. Needs Linux.
"""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import mean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, RunFailed, arguments
from multiraft.cli.scratch import scratch_folder

MACHINES = 3
RANGES_PER_HOST = 6
LIMIT_S = 600.0
STEADY_S = 10.0
UNUSED_LINKS_S = 75.0
"""Until the links that only the moves needed have closed."""

opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Store:
    """The addresses and processes of one cluster."""

    def __init__(self, hosts: int, folder: str) -> None:
        self.hosts, self.folder, self.each = hosts, folder, hosts // MACHINES
        self.ip = f"127.{random.randrange(1, 64)}.{random.randrange(256)}.1"
        self.places = [100 * machine + at for machine in range(MACHINES) for at in range(self.each)]
        self.processes: list[subprocess.Popen[bytes]] = []
        self.began = time.monotonic()

    def start(self, place: int, *, together: bool) -> None:
        machine, at = divmod(place, 100)
        peers = [f"{self.ip}:{7000 + 100 * each}" for each in range(MACHINES)]
        command = [sys.executable, "-m", "multiraft", "serve", f"--machine=m{machine}"]
        command += [f"--listen={self.ip}:{7000 + place}", f"--data-dir={self.folder}/{place}"]
        command += [f"--http={self.ip}:{8001 + place - together}", *[f"--hosts={self.each}"] * together]
        first = [f"--peers={','.join(peers)}", f"--groups={RANGES_PER_HOST * self.hosts}"]
        command += [f"--join={peers[machine]}"] if at else first
        with open(f"{self.folder}/{place}.log", "w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.folder)
        self.processes.append(process)

    def ask(self, place: int, path: str, body: bytes | None = None) -> str:
        url, headers = f"http://{self.ip}:{8001 + place}{path}", {"Content-Type": "application/json"}
        with opener.open(urllib.request.Request(url, body, headers), timeout=30) as reply:
            return str(reply.read().decode())

    def until(self, check: Callable[[], object], what: str) -> float:
        """Returns the seconds since the start."""
        while (took_s := time.monotonic() - self.began) < LIMIT_S:
            with suppress(OSError):
                if check():
                    return time.monotonic() - self.began
            time.sleep(1)
        raise RunFailed(f"{what} after {took_s:.0f} s")

    def settle(self) -> float:
        """Returns the seconds from the start to the last move."""
        seen: list[object] = []
        changed_at = self.began

        def is_steady() -> bool:
            nonlocal seen, changed_at
            time.sleep(self.hosts / 12)  # a status pings all hosts, so larger clusters are asked less often
            status = json.loads(self.ask(0, "/admin/cluster"))
            now = [each["hosts"] for each in status["groups"]] + [each["leading"] for each in status["hosts"]]
            if now != seen or status["waiting"] or not all(each["copies"] for each in status["hosts"]):
                seen, changed_at = now, time.monotonic()
            return time.monotonic() > changed_at + STEADY_S

        self.until(is_steady, "replicas still move")
        return changed_at - self.began

    def pids(self) -> list[int]:
        own = [each.pid for each in self.processes]
        children = [Path(f"/proc/{pid}/task/{pid}/children").read_text().split() for pid in own]
        return [int(pid) for each in children for pid in each] or own

    def frames(self) -> list[float]:
        pattern = r"(?m)^multiraft_sent_frames_total(?:{.*})? (\S+)$"
        return [sum(map(float, re.findall(pattern, self.ask(each, "/metrics")))) for each in self.places]


@contextmanager
def started(hosts: int, *, separate: bool) -> Iterator[Store]:
    with scratch_folder("bench") as folder:
        store = Store(hosts, folder)
        together = not separate and store.each > 1
        try:
            for place in store.places[:: store.each if together else 1]:
                store.start(place, together=together)
            yield store
        finally:
            for pid in store.pids():  # an orderly stop would hand leaders from host to host
                os.kill(pid, 9)
            for process in store.processes:
                process.kill()
                process.wait()


def cpu_s(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # as clock_getcpuclockid(3)


def from_status(pid: int, name: str, of: str = "") -> int:
    texts = [each.read_text() for each in Path(f"/proc/{pid}").glob(f"{of}status")]
    return sum(int(each) for text in texts for each in re.findall(rf"(?m)^{name}:\s*(\d+)", text))


def sockets(pid: int) -> int:
    return sum(os.path.realpath(each).count("socket:") for each in Path(f"/proc/{pid}/fd").iterdir())


def idle(store: Store, seconds: float) -> Figures:
    pids = store.pids()
    wakes = partial(from_status, name="voluntary_ctxt_switches", of="task/*/")
    frames, frames_at = store.frames(), time.monotonic()
    before = [(cpu_s(pid), wakes(pid)) for pid in pids]
    time.sleep(seconds)
    after = [(cpu_s(pid), wakes(pid)) for pid in pids]
    frames_s = time.monotonic() - frames_at
    figures = {
        "frames_per_second": [(b - a) / frames_s for a, b in zip(frames, store.frames(), strict=True)],
        "cpu_percent": [100 * (b[0] - a[0]) / seconds for a, b in zip(before, after, strict=True)],
        "wakeups_per_second": [(b[1] - a[1]) / seconds for a, b in zip(before, after, strict=True)],
        "sockets": [sockets(pid) for pid in pids],
        "rss_mib": [from_status(pid, "VmRSS") / 1024 for pid in pids],
    }
    means = {name: mean(values) for name, values in figures.items()}
    return means | {f"{name}_max": max(values) for name, values in figures.items()}


def once(hosts: int, separate: bool, seconds: float) -> Figures:
    with started(hosts, separate=separate) as store:
        for place in store.places:
            ready_s = store.until(partial(store.ask, place, "/ready"), "hosts are not ready")
        if hosts == MACHINES:  # nobody joins, which would create the directory group
            store.until(partial(store.ask, 0, "/admin/cluster/init", b"{}"), "no directory group")
        settled_s, start_cpu_s = store.settle(), mean(map(cpu_s, store.pids()))
        time.sleep(UNUSED_LINKS_S)
        return {
            "ready_s": ready_s,
            "settled_s": settled_s,
            "start_cpu_s": start_cpu_s,
            **idle(store, seconds),
        }


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=20)
    parser.add_argument("--hosts", type=int, nargs="+", default=[3, 12, 24, 48], help="multiples of 3")
    parser.add_argument("--separate", action="store_true", help="one command per host")
    options = parser.parse_args()
    rows = [
        (
            {"hosts": hosts, "separate": options.separate},
            partial(once, hosts, options.separate, options.seconds),
        )
        for hosts in options.hosts
    ]
    Bench("hosts", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
