"""A planner that is wrong on purpose, as long as a certain file is there.

It wants every group somewhere else every few seconds: on too few hosts, on dead ones and on some that were
never there, on one twice, or on none. It hands leaders to hosts that have no vote, or are dead.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from multiraft.cluster.control import overseer
from multiraft.cluster.planning.layout import HostView
from multiraft.cluster.planning.planner import Plan
from multiraft.types import GroupId

NOWHERE = 99
"""No host has this number."""


def wrong(hosts: Mapping[int, HostView], groups: Mapping[GroupId, Any]) -> Plan:
    """The same for some seconds: else no move would ever get far."""
    plan = Plan({}, {}, Counter(nonsense=len(groups)))
    for group in groups:
        source = random.Random(f"{group}/{time.time() // (2 + group % 4)}")
        some = source.sample([*hosts], source.randint(0, min(4, len(hosts))))
        plan.hosts[group] = tuple(some + source.choice(([], [], [], [], [NOWHERE], some[:1])))
        plan.leaders[group] = source.choice([*hosts])
    return plan


def begin(path: str) -> None:
    """Have hosts of this process plan so while there is a file at `path`."""
    right = overseer._planned

    def planned(views: Any, hosts: Any, rows: Any, *rest: Any) -> tuple[Plan, float]:
        return (wrong(hosts, rows), 0.0) if Path(path).exists() else right(views, hosts, rows, *rest)

    vars(overseer)["_planned"] = planned
