"""The limits that control groups set for this process."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from multiraft.runtime import system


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


def cpu_quota(cgroups: str, mount: Path) -> float:
    """The lowest quota, in cores, of the cgroups listed as in /proc/self/cgroup and of their ancestors."""
    found = cgroup_limits(cgroups, mount, "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    return min((runtime / period for runtime, period in found if runtime > 0), default=math.inf)


def cpu_limit() -> float:
    """The quota of this process, in cores. Infinite if it has none."""
    return cpu_quota(system.read_proc("self/cgroup"), Path("/sys/fs/cgroup"))


def memory_bytes(root: str = "/") -> int:
    """What the machine has, or less where control groups allow less (cgroups(7)).

    Args:
        root: The folder with `proc` and `sys`.
    """
    found = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    try:
        groups = Path(root, "proc/self/cgroup").read_text(encoding="utf-8")
    except OSError:
        return found
    limits = cgroup_limits(groups, Path(root, "sys/fs/cgroup"), "memory", ["memory.limit_in_bytes"])
    return min([found, *(limit for (limit,) in limits)])
