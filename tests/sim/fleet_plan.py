"""What one seed decides of a whole cluster: its hosts, its keys, and which faults happen."""

from __future__ import annotations

import random

import attrs

from tests.sim.plan import Plan, draw_host_faults, draw_plan

FAULTS = (
    "crash",
    "kill",
    "partition",
    "one_way",
    "break",
    "slow_disk",
    "stall",
    "transfer",
    "campaign",
    "snapshot",
    "crash_in_recovery",
    "close",
    "lose_folder",
    "stay_away",
    "lose_the_way",
)


@attrs.frozen(kw_only=True)
class FleetPlan(Plan):
    """As `Plan`; `hosts` are all that ever join, `groups` those that the keys are divided into."""

    join_every_s: float
    """Between two hosts that come."""
    aim_every_s: float
    """Between two targets that somebody sets."""
    unite_every_s: float = 0.0
    """Between two times that somebody unites the last two groups; 0: nobody does."""
    divide_every_s: float = 0.0
    """Between two times that somebody divides the last group; 0: nobody does. Not beside unions."""
    deadly: float = 0.0
    """How likely a host is killed where its reconciler waits."""
    deadly_lines: frozenset[int] = frozenset()
    """Only there, if given, and then certainly, once on each."""


def draw_fleet_plan(seed: int) -> FleetPlan:
    """The plan of `seed`; another revision of this function may draw another one."""
    source = random.Random(f"{seed}/fleet")
    pick = source.choice
    base = attrs.evolve(
        draw_plan(seed),
        hosts=pick((5, 5, 6, 7, 9)),
        groups=pick((1, 2, 3, 4)),
        fault_s=source.uniform(20, 35),
        fault_every_s=source.uniform(0.8, 3.0),
        faults=tuple(sorted(source.sample(FAULTS, source.randrange(2, 8)))) + draw_host_faults(seed),
        operation_every_s=source.uniform(0.02, 0.1),
        burst=pick((1, 1, 3)),
        payload_bytes=pick((8, 40, 300)),
        jitter_s=pick((0.0005, 0.01, 0.05)),
        latency_s=pick((0.0005, 0.005, 0.02)),
        lossy=False,
        change_every_s=0.0,
        spare_hosts=0,
        restless=False,
        leader_wait_s=pick((2.0, 5.0)),
        max_uncommitted_bytes=1 << 20,
        snapshot_interval_entries=pick((25, 100, 10_000)),
    )
    given = {each.name: getattr(base, each.name) for each in attrs.fields(Plan)}
    return FleetPlan(
        **given,
        join_every_s=pick((0.0, 0.3, 1.0)),
        aim_every_s=pick((1.0, 2.0, 3.0)),
        deadly=pick((0.0, 0.2, 0.5)),
        divide_every_s=pick((0.0, 0.5, 2.0)),
    )
