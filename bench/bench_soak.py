"""Does a host's memory stay flat while connections come and go?

    python bench/bench_soak.py [--seconds 1800] [--rate 1] [--record]

Two single-host stores run side by side, one in cleartext and one with TLS on every port. Every 2 s, `rate`
connections of each kind open on each. They last long enough to reach the collector's oldest generation, and
half of them end with a reset. Growth is the least-squares slope of resident memory after the first third.
"""

from __future__ import annotations

import random
import socket
import ssl
import statistics
import struct
import sys
from contextlib import suppress
from pathlib import Path

import h2.connection
import trio
import trustme

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Row, RunFailed, arguments
from bench.peers.processes import started
from multiraft.admin.routes import PREFIX
from multiraft.cli.lab.watch import used
from multiraft.cli.ports import free_ports
from multiraft.cli.scratch import scratch_folder
from multiraft.transport.handshake import HELLO_PATH

VALUE = bytes(50_000) + b"end of value"
LIFETIME_S = (4.0, 12.0)
TIMEOUT_S = 60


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
        samples: list[tuple[float, float, float]] = []
        async with started({f"{self.folder}/log": self.command}) as (host,), trio.open_nursery() as nursery:
            with trio.fail_after(TIMEOUT_S):
                while not self.completed:
                    await trio.sleep(0.5)
                    await self.connect("http", http1("/kv/page", "PUT", VALUE), b" 204 ", 0)
            self.completed = self.failed = 0
            start = trio.current_time()
            for second in range(0, int(seconds), 2):
                for kind in KINDS * rate:
                    nursery.start_soon(self.connect, *kind, random.uniform(*LIFETIME_S))
                await trio.sleep_until(start + second + 2)
                if (usage := used(host.pid)) is None:
                    raise RunFailed(await trio.Path(f"{self.folder}/log").read_text())
                samples.append((second, *usage))
                if second % 60 == 0:
                    print(f"{second} s, TLS {bool(self.contexts)}: {usage[1]} MiB", file=sys.stderr)
        times, cpu_s, rss_mib = zip(*samples, strict=True)
        third = len(samples) // 3
        return {
            "connections": self.completed,
            "failed": self.failed,
            **{f"peak_mib_{n + 1}": max(rss_mib[n * third : (n + 1) * third]) for n in range(3)},
            "growth_mib_per_hour": 3600 * statistics.linear_regression(times[third:], rss_mib[third:]).slope,
            "cpu_percent": 100 * (cpu_s[-1] - cpu_s[0]) / seconds,
        }


async def once(seconds: float, rate: int) -> list[tuple[Row, Figures]]:
    results: dict[bool, Figures] = {}

    async def soak(tls: bool) -> None:
        with scratch_folder("multiraft-soak-") as folder:
            results[tls] = await Soak(folder, tls).run(seconds, rate)

    async with trio.open_nursery() as nursery:
        for tls in (False, True):
            nursery.start_soon(soak, tls)
    return [({"tls": tls, "seconds": seconds}, results[tls]) for tls in sorted(results)]


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=1800)
    parser.add_argument("--rate", type=int, default=1, help="connections of each kind every 2 s; default: 1")
    options = parser.parse_args()
    random.seed(1)
    Bench("soak", options).measure_parts(lambda: trio.run(once, options.seconds, options.rate))


if __name__ == "__main__":
    main()
