"""How many cores this process can use."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path

from multiraft.runtime import system


def usable_cores() -> int:
    """A partial core of a quota does not count, because throttling delays heartbeats."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    quota = cpu_quota(system.read_proc("self/cgroup"), Path("/sys/fs/cgroup"))
    return max(1, int(min(allowed, quota)))


def cpu_quota(cgroups: str, mount: Path) -> float:
    """The lowest quota, in cores, of the cgroups listed as in /proc/self/cgroup and of their ancestors.

    A container may see its own cgroup at the root of `mount`, whatever path is listed.
    """
    quota = math.inf
    for line in cgroups.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            root, files = mount, ["cpu.max"]
        elif "cpu" in controllers.split(","):  # cgroup v1
            root, files = mount / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            with suppress(OSError, ValueError):  # no such file, or "max"
                runtime, period = map(
                    int, " ".join((root / group / name).read_text() for name in files).split()
                )
                if runtime > 0:
                    quota = min(quota, runtime / period)
    return quota
