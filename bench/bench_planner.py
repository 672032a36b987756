"""How long does one plan take for a very large cluster?

    python bench/bench_planner.py [--hosts 1000] [--groups 1000000] [--runs 3]

No host runs: the planner is a pure function. The hosts stand in ten zones. Each group has three copies in
a copyset or, if *scattered*, in different zones by chance, and every tenth has a load. Counted is the CPU
time of one round, with as many moves as the directory group takes at once.

`plan_ms` is the planner alone. `views_ms` comes on top in each round: the table's rows are turned into what
the planner sees. `first_views_ms` is the same where nothing is kept from the round before, as for a new
leader of the directory, or after a host has joined.
"""

from __future__ import annotations

import random
import sys
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from itertools import accumulate, count
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Row, arguments
from multiraft.cluster.control.overseer import PLANNED_MAX
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.planning.copysets import copysets
from multiraft.cluster.planning.layout import DRAINING, GONE, HostView
from multiraft.cluster.planning.planner import plan
from multiraft.cluster.planning.views import Views
from multiraft.types import KeyRange, Member

ZONES = 10
COPIES = 3


class Cluster:
    """The rows of a table, and what the hosts report."""

    def __init__(self, hosts: int, groups: int, *, scattered: bool) -> None:
        source = random.Random(1)
        self.hosts = {host: HostView(f"z{host % ZONES}", f"m{host}") for host in range(1, hosts + 1)}
        self.places = {f"h{host}:1": host for host in self.hosts}
        members = {host: Member(host, address) for address, host in self.places.items()}
        zones = [range(first, hosts + 1, ZONES) for first in range(1, ZONES + 1)]
        self.rows: list[GroupRow] = []
        self.leaders: dict[int, tuple[int, float]] = {}
        shares = copysets(self.hosts, Counter(), COPIES, set())
        sets, ends = [*shares], [*accumulate(shares.values())]
        for group in range(1, groups + 1):
            if scattered:
                on = tuple(source.choice(zone) for zone in source.sample(zones, COPIES))
            else:
                on = sets[bisect(ends, (group - 0.5) / groups)]
            self.rows.append(GroupRow(group, KeyRange(), (0, 1), tuple(members[host] for host in on), on))
            self.leaders[group] = on[group % COPIES], 0.0 if group % 10 else 100 * source.random()
        self._turns = count()

    def measure(self, changed: Mapping[int, HostView], copies: int = COPIES) -> Figures:
        """One round, where some hosts are otherwise than before."""
        views, hosts, settings = Views(), {**self.hosts, **changed}, Settings(copies=copies)
        began = time.process_time()
        views.of(self.rows, self.places, self.leaders)
        known = time.process_time()
        groups = views.of(self.rows, self.places, self.leaders)
        seen = time.process_time()
        made = plan(hosts, groups, settings, next(self._turns), most=PLANNED_MAX)
        return {
            "plan_ms": 1e3 * (time.process_time() - seen),
            "views_ms": 1e3 * (seen - known),
            "first_views_ms": 1e3 * (known - began),
            "copies_moved": len(made.hosts),
            "leaders_moved": len(made.leaders),
        }


def main() -> None:
    parser = arguments(__doc__)
    parser.add_argument("--hosts", type=int, default=1000, help=f"{ZONES} at least; default: 1,000")
    parser.add_argument("--groups", type=int, default=1_000_000, help="default: 1,000,000")
    options = parser.parse_args()
    if options.hosts < ZONES:
        parser.error(f"--hosts: each of {ZONES} zones needs one")
    cluster, scattered = (Cluster(options.hosts, options.groups, scattered=each) for each in (False, True))
    first = cluster.hosts[1]
    cases: dict[str, Callable[[], Figures]] = {
        "settled": partial(cluster.measure, {}),
        "scattered": partial(scattered.measure, {}),
        "host added": partial(cluster.measure, {options.hosts + 1: HostView(first.zone, "new")}),
        "host dead": partial(cluster.measure, {1: first._replace(state=GONE, ready=False)}),
        "host drained": partial(cluster.measure, {1: first._replace(state=DRAINING)}),
        "all under-replicated": partial(cluster.measure, {}, 5),
    }
    size: Row = {"hosts": options.hosts, "groups": options.groups}
    Bench("planner", options).measure(
        [({**size, "case": case}, once) for case, once in cases.items()], warmup=False
    )


if __name__ == "__main__":
    main()
