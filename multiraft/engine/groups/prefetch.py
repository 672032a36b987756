"""Prefetches the state of groups that are about to be visited. Only the compiled prefetch.pyx does anything.

A group is some sixty small objects that are reached through each other. Visited one by one, each is a cache
miss that waits for the one before. Fetched level by level for several groups, the misses overlap.
"""

from __future__ import annotations

from typing import Any

WINDOW = 16
TURN, FOLLOW, STORED, ACKS, APPLY, TICK = 1, 2, 4, 8, 16, 32
"""Kinds of visits. Each needs other parts of a group."""


def prefetch(groups: list[Any], first: int, visit: int) -> None:
    """For `WINDOW` items from `first` on. Whatever is not a group is skipped.

    Loops on the path of a write begin with their second group, so that a lone one pays nothing.
    """
