"""How long does one plan take for a very large cluster?

    python bench/bench_planner.py [--hosts 100] [--groups 100000] [--runs 3] [--record]

No host runs: the planner is a pure function. The hosts stand in ten zones. Each group has three copies in
different zones, placed by chance, and every tenth has a load. Counted is the CPU time of one round, with no
limit on the moves but `arriving_max`.

`plan_ms` is the planner alone. `views_ms` comes on top in each round: the table's rows are turned into what
the planner sees. `first_views_ms` is the same where nothing is kept from the round before, as for a new
leader of the directory, or after a host has joined.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Row, arguments
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.planning.layout import DRAINING, GONE, HostView
from multiraft.cluster.planning.planner import plan
from multiraft.cluster.planning.views import Views
from multiraft.types import KeyRange, Member

ZONES = 10
COPIES = 3


class Cluster:
    """The rows of a table, and what the hosts report."""

    def __init__(self, hosts: int, groups: int) -> None:
        source = random.Random(1)
        self.hosts = {host: HostView(f"z{host % ZONES}", f"m{host}") for host in range(1, hosts + 1)}
        self.places = {f"h{host}:1": host for host in self.hosts}
        members = {host: Member(host, address) for address, host in self.places.items()}
        zones = [range(first, hosts + 1, ZONES) for first in range(1, ZONES + 1)]
        self.rows: list[GroupRow] = []
        self.leaders: dict[int, tuple[int, float]] = {}
        for group in range(1, groups + 1):
            on = tuple(source.choice(zone) for zone in source.sample(zones, COPIES))
            self.rows.append(GroupRow(group, KeyRange(), (0, 1), tuple(members[host] for host in on), on))
            self.leaders[group] = on[0], 0.0 if group % 10 else 100 * source.random()
        self._turns = count()

    def measure(self, changed: Mapping[int, HostView], copies: int = COPIES) -> Figures:
        """One round, where some hosts are otherwise than before."""
        views, hosts, settings = Views(), {**self.hosts, **changed}, Settings(copies=copies)
        began = time.process_time()
        views.of(self.rows, self.places, self.leaders)
        known = time.process_time()
        groups = views.of(self.rows, self.places, self.leaders)
        seen = time.process_time()
        made = plan(hosts, groups, settings, next(self._turns))
        return {
            "plan_ms": 1e3 * (time.process_time() - seen),
            "views_ms": 1e3 * (seen - known),
            "first_views_ms": 1e3 * (known - began),
            "copies_moved": len(made.hosts),
            "leaders_moved": len(made.leaders),
        }


def main() -> None:
    parser = arguments(__doc__)
    parser.add_argument("--hosts", type=int, default=100, help=f"{ZONES} at least; default: 100")
    parser.add_argument("--groups", type=int, default=100_000, help="default: 100,000")
    options = parser.parse_args()
    if options.hosts < ZONES:
        parser.error(f"--hosts: each of {ZONES} zones needs one")
    cluster = Cluster(options.hosts, options.groups)
    first = cluster.hosts[1]
    cases: dict[str, Callable[[], Figures]] = {
        "random placement": partial(cluster.measure, {}),
        "host added": partial(cluster.measure, {options.hosts + 1: HostView(first.zone, "new")}),
        "host dead": partial(cluster.measure, {1: first._replace(state=GONE, ready=False)}),
        "host drained": partial(cluster.measure, {1: first._replace(state=DRAINING)}),
        "all under-replicated": partial(cluster.measure, {}, 5),
    }
    size: Row = {"hosts": options.hosts, "groups": options.groups}
    Bench("planner", options).measure([({**size, "case": case}, once) for case, once in cases.items()])


if __name__ == "__main__":
    main()
