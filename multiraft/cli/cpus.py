"""How many cores this process can use."""

from __future__ import annotations

import os

from multiraft.runtime.cgroups import cpu_limit


def usable_cores() -> int:
    """A partial core of a quota does not count, because throttling delays heartbeats."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    return max(1, int(min(allowed, cpu_limit())))
