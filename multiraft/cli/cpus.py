"""How many cores this process can use."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from multiraft.runtime import system


def usable_cores() -> int:
    """A partial core of a quota does not count, because throttling delays heartbeats."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    quota = cpu_quota(system.read_proc("self/cgroup"), Path("/sys/fs/cgroup"))
    return max(1, int(min(allowed, quota)))


def cpu_quota(cgroups: str, mount: Path) -> float:
    """The lowest quota, in cores, of the cgroups listed as in /proc/self/cgroup and of their ancestors."""
    found = cgroup_limits(cgroups, mount, "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    return min((runtime / period for runtime, period in found if runtime > 0), default=math.inf)


def cgroup_limits(cgroups: str, mount: Path, controller: str, v1_files: list[str]) -> Iterator[list[int]]:
    """The numbers in a controller's limit, for each listed cgroup and ancestor that has one (cgroups(7)).

    A container may see its own cgroup at the root of `mount`, whatever path is listed.
    """
    for line in cgroups.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            root, files = mount, [f"{controller}.max"]
        elif controller in controllers.split(","):
            root, files = mount / controller, v1_files
        else:
            continue
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            with suppress(OSError, ValueError):  # no such file, or "max"
                yield [int(word) for name in files for word in (root / group / name).read_text().split(" ")]
