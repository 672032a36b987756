"""Do memory and disk stay flat? The exit status is 1 if they do not, or if a request fails.

    python bench/bench_soak.py [--seconds 1800] [--rate 1]

A cluster of three hosts gets a paced mix of large requests, queues, expiry and feeds (soak_load.py). Each of
its samples is that of the host that uses most.

Two single-host stores run beside it, one in cleartext and one with TLS on every port. Every 2 s, `rate`
connections of each kind open on each. They last long enough to reach the collector's oldest generation, and
half of them end with a reset.

The first third is warm-up, which takes 6 minutes. Flat means that the mean of the last third exceeds that
of the second by at most 5% for memory and 10% for disk, and that no host has ever exceeded 512 MiB. Growth is
the least-squares slope after the first third.
"""

from __future__ import annotations

import os
import random
import socket
import ssl
import statistics
import struct
import sys
import traceback
from contextlib import suppress
from pathlib import Path

import h2.connection
import trio
import trustme

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Row, RunFailed, arguments
from bench.peers.processes import started, wait_ready
from bench.peers.store import boundaries_option
from bench.soak_load import BOUNDARIES, CLIENTS, Client
from multiraft.admin.routes import PREFIX
from multiraft.cli.demo.cluster import open_cluster
from multiraft.cli.lab.watch import used
from multiraft.cli.ports import free_ports
from multiraft.cli.scratch import scratch_folder
from multiraft.transport.handshake import HELLO_PATH

VALUE = bytes(50_000) + b"end of value"
LIFETIME_S = (4.0, 12.0)
TIMEOUT_S = 60
LOG_BYTES = 384 << 20
"""A busy log grows to its limit. At this load, the default of 1 GiB would take half of the run."""
MEMORY_MIB_MAX = 512
RISE_PERCENT_MAX = {"memory": 5, "disk": 10}


def http1(path: str, method: str = "GET", body: bytes = b"") -> bytes:
    return (
        f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
    )


def http2(path: str, method: str = "GET") -> bytes:
    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    headers = {":method": method, ":path": path, ":scheme": "http", ":authority": "127.0.0.1"}
    connection.send_headers(1, [*headers.items()], end_stream=True)
    return connection.data_to_send()


KINDS = (
    ("http", http1("/kv/page"), b"end of value"),
    ("http", http1("/kv/page?consistency=stale"), b"end of value"),
    ("http", http2("/kv/page"), b"end of value"),
    ("http", http1(f"{PREFIX}/events"), b" 200 "),
    ("http", http1("/kv/partial", "PUT", VALUE)[:-1], b""),
    ("redis", b"GET page\r\n", b"end of value"),
    ("redis", b"MULTI\r\nSET a b\r\n*1\r\n$99999\r\n" + VALUE, b"QUEUED"),
    ("listen", http2(HELLO_PATH, "POST"), b"\x01\x04\0\0\0\x01"),  # the HEADERS frame of the refusal
)
"""Listener, request, and bytes that the response must contain."""


def disk_mib(folder: str) -> float:
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                blocks += os.stat(f"{parent}/{name}").st_blocks
    return blocks / 2048


class Samples:
    """Of hosts, given as process ids by data directory. A host's log is beside its directory."""

    def __init__(self, name: str, hosts: dict[str, int]) -> None:
        self._name, self._hosts = name, hosts
        self._samples: list[tuple[float, ...]] = []
        self._peak_mib = 0.0

    def take(self, second: int) -> None:
        cpu_s = memory = 0.0
        for folder, pid in self._hosts.items():
            if (usage := used(pid)) is None:
                raise RunFailed(Path(f"{folder}.log").read_text())
            cpu_s, memory = cpu_s + usage[0], max(memory, usage[1])
            peak_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
            self._peak_mib = max(self._peak_mib, int(peak_kib) / 1024)
        self._samples.append((second, cpu_s, memory, disk := max(map(disk_mib, self._hosts))))
        if second % 60 == 0:
            print(f"{second} s, {self._name}: memory {memory:.0f} MiB, disk {disk:.0f} MiB", file=sys.stderr)

    def figures(self) -> dict[str, float]:
        times, cpu_s, memory, disk = zip(*self._samples, strict=True)
        third = len(times) // 3
        found = {"peak_mib": self._peak_mib, "cpu_percent": 100 * (cpu_s[-1] - cpu_s[0]) / times[-1]}
        for n in range(3):
            part = slice(n * third, (n + 1) * third)
            found[f"peak_mib_{n + 1}"] = max(memory[part])
            found[f"memory_mib_{n + 1}"] = statistics.fmean(memory[part])
            found[f"disk_mib_{n + 1}"] = statistics.fmean(disk[part])
        slope = statistics.linear_regression(times[third:], memory[third:]).slope
        return found | {"growth_mib_per_hour": 3600 * slope}


def verdicts(figures: Figures) -> list[tuple[bool, str]]:
    found = []
    for name, percent in RISE_PERCENT_MAX.items():
        before, after = figures[f"{name}_mib_2"], figures[f"{name}_mib_3"]
        is_flat = after <= before * (1 + percent / 100)
        found.append(
            (is_flat, f"{name} {'is flat' if is_flat else 'GROWS'} ({before:.0f} to {after:.0f} MiB)")
        )
    peak, failed = figures["peak_mib"], figures["failed"]
    return [*found, (peak <= MEMORY_MIB_MAX, f"peak {peak:.0f} MiB"), (not failed, f"{failed:.0f} failed")]


async def mixed(folder: str, seconds: float) -> Figures:
    options = [boundaries_option(folder, BOUNDARIES), f"--set=max_log_bytes={LOG_BYTES}"]
    counts = {"rounds": 0, "failed": 0}

    async def drive(client: Client, interval_s: float) -> None:
        rounds = client(hosts[0].http, hosts[0].door.address)
        while (began := trio.current_time()) < start + seconds:
            try:
                with trio.fail_after(2 * TIMEOUT_S):
                    await trio.to_thread.run_sync(next, rounds, abandon_on_cancel=True)
                counts["rounds"] += 1
            except Exception:
                traceback.print_exc()
                counts["failed"] += 1
                rounds = client(hosts[0].http, hosts[0].door.address)
            await trio.sleep_until(min(began + interval_s, start + seconds))
        await trio.to_thread.run_sync(rounds.close)

    async with open_cluster(folder, 3, begin=3, options=options) as cluster, trio.open_nursery() as nursery:
        hosts = cluster.hosts
        await wait_ready(
            {each.http: http1("/ready") for each in hosts}, [each.log for each in hosts], TIMEOUT_S
        )
        samples = Samples("mixed", {each.data_dir: each.child.process.pid for each in hosts if each.child})
        start = trio.current_time()
        for each in CLIENTS.items():
            nursery.start_soon(drive, *each)
        for second in range(0, int(seconds), 2):
            await trio.sleep_until(start + second + 2)
            samples.take(second)
    return {**counts, **samples.figures()}


class Soak:
    """One host and its clients."""

    def __init__(self, folder: str, tls: bool) -> None:
        self.folder = folder
        self.ports = dict(zip(("listen", "http", "redis"), free_ports(3), strict=True))
        self.command = [sys.executable, "-m", "multiraft", "serve", f"--data-dir={folder}/data"]
        self.command += [f"--{name}=127.0.0.1:{port}" for name, port in self.ports.items()]
        self.contexts: dict[str, ssl.SSLContext] = {}
        self.completed = self.failed = 0
        if tls:
            authority = trustme.CA()
            certificate = authority.issue_cert("127.0.0.1")
            authority.cert_pem.write_to_path(f"{folder}/ca.pem")
            certificate.private_key_and_cert_chain_pem.write_to_path(f"{folder}/host.pem")
            files = f'{{cert="{folder}/host.pem", key="{folder}/host.pem", ca="{folder}/ca.pem"}}'
            self.command += [f"--set=tls={files}", f"--set=http_tls={files}"]
            for protocol in ("h2", "http/1.1"):
                context = self.contexts[protocol] = ssl.create_default_context(cafile=f"{folder}/ca.pem")
                context.set_alpn_protocols([protocol])
                certificate.configure_cert(context)

    async def connect(self, listener: str, request: bytes, expected: bytes, lifetime_s: float) -> None:
        with trio.move_on_after(TIMEOUT_S), suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream("127.0.0.1", self.ports[listener]) as tcp:
                tcp.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", random.randrange(2), 0))
                context = self.contexts.get("h2" if request.startswith(b"PRI") else "http/1.1")
                stream = tcp if context is None else trio.SSLStream(tcp, context, server_hostname="127.0.0.1")
                await stream.send_all(request)
                response = b""
                while (
                    expected not in response
                    and b" 503 " not in response
                    and (data := await stream.receive_some())
                ):
                    response += data
                if expected in response:
                    await trio.sleep(lifetime_s)
                    self.completed += 1
                    return
        self.failed += 1

    async def run(self, seconds: float, rate: int) -> Figures:
        async with (
            started({f"{self.folder}/data.log": self.command}) as (host,),
            trio.open_nursery() as nursery,
        ):
            with trio.fail_after(TIMEOUT_S):
                while not self.completed:
                    await trio.sleep(0.5)
                    await self.connect("http", http1("/kv/page", "PUT", VALUE), b" 204 ", 0)
            self.completed = self.failed = 0
            samples = Samples("TLS" if self.contexts else "cleartext", {f"{self.folder}/data": host.pid})
            start = trio.current_time()
            for second in range(0, int(seconds), 2):
                for kind in KINDS * rate:
                    nursery.start_soon(self.connect, *kind, random.uniform(*LIFETIME_S))
                await trio.sleep_until(start + second + 2)
                samples.take(second)
        return {"connections": self.completed, "failed": self.failed, **samples.figures()}


ROWS: dict[str, Row] = {"cleartext": {"tls": False}, "TLS": {"tls": True}, "mixed": {"mixed": True}}


async def once(seconds: float, rate: int, lines: list[str]) -> list[tuple[Row, Figures]]:
    results: dict[str, Figures] = {}

    async def soak(name: str) -> None:
        with scratch_folder("multiraft-soak-") as folder:
            if name == "mixed":
                results[name] = await mixed(folder, seconds)
            else:
                results[name] = await Soak(folder, name == "TLS").run(seconds, rate)
        passed, texts = zip(*verdicts(results[name]), strict=True)
        lines.append(f"{'OK' if all(passed) else 'FAIL'}: {name}: {', '.join(texts)}")

    async with trio.open_nursery() as nursery:
        for name in ROWS:
            nursery.start_soon(soak, name)
    return [({**row, "seconds": seconds}, results[name]) for name, row in ROWS.items()]


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=1800)
    parser.add_argument("--rate", type=int, default=1, help="connections of each kind every 2 s; default: 1")
    options = parser.parse_args()
    if options.seconds < 6:
        parser.error("--seconds must be at least 6")
    random.seed(1)
    lines: list[str] = []
    Bench("soak", options).measure_parts(lambda: trio.run(once, options.seconds, options.rate, lines))
    print(*lines, sep="\n")
    sys.exit(any(line.startswith("FAIL") for line in lines))


if __name__ == "__main__":
    main()
