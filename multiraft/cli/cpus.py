"""How many cores this process can use."""

from __future__ import annotations

import math
import os
from pathlib import Path

from multiraft.runtime import system
from multiraft.runtime.cgroups import cgroup_limits


def usable_cores() -> int:
    """A partial core of a quota does not count, because throttling delays heartbeats."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    quota = cpu_quota(system.read_proc("self/cgroup"), Path("/sys/fs/cgroup"))
    return max(1, int(min(allowed, quota)))


def cpu_quota(cgroups: str, mount: Path) -> float:
    """The lowest quota, in cores, of the cgroups listed as in /proc/self/cgroup and of their ancestors."""
    found = cgroup_limits(cgroups, mount, "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    return min((runtime / period for runtime, period in found if runtime > 0), default=math.inf)
