"""What does a secret cost the hosts?

    python bench/bench_encryption.py [--seconds 4] [--runs 3] [--record]

Each run of a row measures three hosts in cleartext and three with a secret, and they take turns in going
first. The CPU time is that of the hosts, without the client.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, RunFailed, arguments, bench_command
from multiraft.cli.lab.scrape import parse
from multiraft.cli.ports import free_ports
from multiraft.secret import new_secret, pinned_context, read_secrets
from multiraft.transport.authority import token_of

CONNECTIONS = 64
WARMUP_S = 1.0
START_S = 60
PUT = ("--served", "--mode", "put")

Measure = Callable[[float, Path | None], float]
"""The hosts' CPU-µs per write, in so many seconds and with that secret, if any."""


def with_bench(flags: tuple[str, ...], seconds: float, secret: Path | None) -> float:
    flags += () if secret is None else ("--set", f"secret_file={secret}")
    return float(bench_command(*flags, groups=48, warmup=WARMUP_S, seconds=seconds)["cpu_us_per_operation"])


def over_http(seconds: float, secret: Path | None) -> float:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    listen, http = addresses[:3], addresses[3:]
    token = None if secret is None else token_of(read_secrets(secret)[0], "data")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for number, (own, its_http) in enumerate(zip(listen, http, strict=True)):
            command = [sys.executable, "-m", "multiraft", "serve", "--watch-stdin", "--log-level=error"]
            command += ["--listen", own, "--http", its_http, "--data-dir", f"{folder}/{number}"]
            command += [
                "--peers",
                ",".join(listen),
                *([] if secret is None else ["--secret-file", str(secret)]),
            ]
            stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))  # it ends with that pipe
        for each in http:
            _wait_ready(each)
        asyncio.run(_put_all(http, token, WARMUP_S))
        before_s = _cpu_s(http, token)
        writes = asyncio.run(_put_all(http, token, seconds))
        return 1e6 * (_cpu_s(http, token) - before_s) / writes


def _wait_ready(address: str) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        try:
            if httpx.get(f"http://{address}/ready", verify=False, trust_env=False).is_success:
                return
        except httpx.TransportError:
            pass  # it does not listen yet
        time.sleep(0.2)
    raise RunFailed(f"{address} is not ready after {START_S} s")


def _cpu_s(addresses: list[str], token: str | None) -> float:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with httpx.Client(headers=headers, verify=False, trust_env=False) as client:
        return sum(parse(client.get(f"http://{each}/metrics").text, "", 0.0).cpu_s or 0 for each in addresses)


async def _put_all(addresses: list[str], token: str | None, seconds: float) -> int:
    """Returns the number of writes. The whole token is sent, as curl would."""
    tls, end = pinned_context(token, "token"), time.monotonic() + seconds
    fields = b"" if token is None else f"Authorization: Bearer {token}\r\n".encode()
    clients = (_put(addresses[each % 3], tls, each, fields, end) for each in range(CONNECTIONS))
    return sum(await asyncio.gather(*clients))


async def _put(address: str, tls: ssl.SSLContext | None, number: int, fields: bytes, end: float) -> int:
    name, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(name, int(port), ssl=tls, family=socket.AF_INET)
    request = b"PUT /kv/%d HTTP/1.1\r\nHost: localhost\r\n%bContent-Length: 16\r\n\r\n" % (number, fields)
    done = 0
    while time.monotonic() < end:
        writer.write(request + bytes(16))
        if not (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 204"):
            raise RunFailed(head.decode())
        done += 1
    writer.transport.abort()
    return done


LOADS: dict[str, Measure] = {
    "engine, saturated": partial(with_bench, ()),
    "engine, lone write": partial(with_bench, ("--inflight", "1")),
    "engine, 64 KiB": partial(with_bench, ("--payload", "64KiB", "--inflight", "64")),
    "`connect`, saturated": partial(with_bench, PUT),
    "`connect`, lone put": partial(with_bench, (*PUT, "--inflight", "1")),
    "`connect`, 64 KiB": partial(
        with_bench, (*PUT, "--payload", "64KiB", "--inflight", "32", "--records", "1000")
    ),
    "`PUT /kv`": over_http,
}


def in_turns(measure: Measure, seconds: float, secret: Path) -> Callable[[], Figures]:
    orders = itertools.cycle([(None, secret), (secret, None)])

    def once() -> Figures:
        cpu_us = {each: measure(seconds, each) for each in next(orders)}
        plain, sealed = cpu_us[None], cpu_us[secret]
        return {"plain_cpu_us": plain, "secret_cpu_us": sealed, "ratio": sealed / plain}

    return once


def main() -> None:
    parser = arguments(__doc__, seconds=4)
    parser.add_argument("--only", default="", help="only the rows whose names have this text")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        (secret := Path(folder, "secret")).write_text(new_secret())
        loads = {name: measure for name, measure in LOADS.items() if options.only in name}
        rows = [
            ({"load": name}, in_turns(measure, options.seconds, secret)) for name, measure in loads.items()
        ]
        Bench("encryption", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
