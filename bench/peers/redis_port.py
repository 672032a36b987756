"""multiraft's port for Redis' clients, loaded by redis-benchmark: Redis' own generator, in C.

One process of it for each host, all at the same time; its own CPU is counted with what the shell waited for.
"""

from __future__ import annotations

import csv
import resource
import shutil
import subprocess
from functools import partial

import trio

from bench.measure import Figures, Missing, RunFailed
from bench.peers.processes import Servers

HOW_TO_INSTALL = "apt-get install redis-tools"
KEYS = 100_000
TRIAL_OPERATIONS = 3_000
"""Of each process, to learn how many make the seconds that were asked for."""
PATIENCE_S = 120


def key_names() -> list[str]:
    """Some of the keys that redis-benchmark uses: the store's ranges are cut by them."""
    return [f"key:{number:012d}" for number in range(0, KEYS, 7)]


async def fill(servers: Servers) -> None:
    """Write every key that `load` uses. Raises: Missing, RunFailed."""
    binary = shutil.which("redis-cli")
    if binary is None:
        raise Missing(f"redis-cli is not installed ({HOW_TO_INSTALL})")
    host, _, port = servers.addresses[0].rpartition(":")
    sets = b"".join(b"SET key:%012d 0123456789abcdef\r\n" % number for number in range(KEYS))
    words = [binary, "-h", host, "-p", port, "--pipe"]
    done = await trio.run_process(words, stdin=sets, capture_stdout=True, check=False)
    if b"errors: 0, replies: %d" % KEYS not in done.stdout:
        raise RunFailed(f"redis-cli said: {done.stdout[-300:].decode(errors='replace')}")


async def load(servers: Servers, command: str, clients: int, pipeline: int, seconds: float) -> Figures:
    """Raises: Missing, RunFailed."""
    binary = shutil.which("redis-benchmark")
    if binary is None:
        raise Missing(f"redis-benchmark is not installed ({HOW_TO_INSTALL})")
    run = partial(_run, binary, servers, command, clients, pipeline)
    trial = await run(TRIAL_OPERATIONS * pipeline)
    operations = int(seconds * trial["per_second"] / len(servers.addresses))
    return await run(max(operations, TRIAL_OPERATIONS))


async def _run(
    binary: str, servers: Servers, command: str, clients: int, pipeline: int, operations: int
) -> Figures:
    """`operations` through each host."""
    rows: list[dict[str, str]] = []

    async def one(address: str, own_clients: int) -> None:
        host, _, port = address.rpartition(":")
        words = [binary, "-h", host, "-p", port, "-t", command, "-c", own_clients, "-P", pipeline]
        words += ["-n", operations, "-r", KEYS, "-d", 16, "--csv"]
        done = await trio.run_process(list(map(str, words)), capture_stdout=True, capture_stderr=True)
        if done.stderr:
            raise RunFailed(f"redis-benchmark said: {done.stderr[-300:].decode(errors='replace')}")
        rows.extend(csv.DictReader(done.stdout.decode().splitlines()))

    own, theirs = _children_s(), servers.cpu_s()
    count = len(servers.addresses)
    try:
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                for number, address in enumerate(servers.addresses):
                    nursery.start_soon(one, address, clients // count + (number < clients % count))
    except* subprocess.CalledProcessError as errors:
        raise RunFailed(f"redis-benchmark failed: {errors.exceptions[0]}") from None
    total = operations * count
    return {
        "per_second": sum(float(row["rps"]) for row in rows),
        "p50_ms": max(float(row["p50_latency_ms"]) for row in rows),
        "p99_ms": max(float(row["p99_latency_ms"]) for row in rows),
        "server_cpu_us": (servers.cpu_s() - theirs) / total * 1e6,
        "generator_cpu_us": (_children_s() - own) / total * 1e6,
    }


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
