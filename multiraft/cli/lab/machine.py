"""This machine: what it is, how fast its disk and processor are now, and how busy it is."""

from __future__ import annotations

import os
import platform
import time
from functools import cache
from typing import Any

from multiraft.cli.scratch import scratch_folder
from multiraft.compiled import BUILD
from multiraft.runtime import system

SYNCS = 200
SYNC_BYTES = 4096


def sync_latencies_us(folder: str, syncs: int = SYNCS) -> list[float]:
    """Microseconds of each of some writes of 4 KiB with fdatasync into a preallocated file, ascending."""
    path = os.path.join(folder, "sync-latency")
    descriptor = os.open(path, os.O_CREAT | os.O_RDWR | os.O_TRUNC)
    try:
        # Written once before, as the log does with its segments: no block is allocated by the sync.
        os.pwrite(descriptor, bytes(SYNC_BYTES * syncs), 0)
        os.fsync(descriptor)
        took = []
        for number in range(syncs):
            started = time.perf_counter()
            os.pwrite(descriptor, b"x" * SYNC_BYTES, number * SYNC_BYTES)
            system.sync_data(descriptor)
            took.append((time.perf_counter() - started) * 1e6)
        return sorted(took)
    finally:
        os.close(descriptor)
        os.unlink(path)


def spin_us() -> float:
    """Microseconds of a fixed piece of pure Python, the best of five: how fast the processor is now."""
    best = float("inf")
    for _ in range(5):
        started = time.perf_counter()
        total = 0
        for number in range(100_000):
            total += number & 7
        best = min(best, time.perf_counter() - started)
    return best * 1e6


@cache
def machine(data_dir: str | None = None, *, with_disk: bool = True) -> dict[str, Any]:
    """This machine, the versions, and how fast its disk and processor are at this moment.

    Args:
        data_dir: A folder on the disk in question. Default: where temporary data goes.
        with_disk: False leaves the disk out, for a machine that only runs clients.
    """
    disk = {}
    if with_disk:
        with scratch_folder("measure", data_dir) as folder:
            syncs = sync_latencies_us(folder)
        disk["fdatasync_us_p50"] = round(syncs[len(syncs) // 2])
        disk["fdatasync_us_p99"] = round(syncs[int(len(syncs) * 0.99)])
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "kernel": platform.release(),
        "python": f"{platform.python_implementation()} {platform.python_version()} ({BUILD})",
        **disk,
        "spin_us": round(spin_us()),
    }


def _cpu_model() -> str:
    info = system.read_proc("cpuinfo").splitlines()
    lines = [line.partition(":")[2].strip() for line in info if line.startswith("model name")]
    return lines[0] if lines else platform.machine()


def jiffies() -> tuple[int, int]:
    """Busy and all time of all cores (proc(5) stat)."""
    fields = processor_times()
    return sum(fields) - fields[3] - fields[4], sum(fields)


def processor_times() -> list[int]:
    """Of all cores together, by what they did, in the order of proc(5) stat. The last is "steal"."""
    return [int(field) for field in system.read_proc("stat").split()[1:9]] or [0] * 8
