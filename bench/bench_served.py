"""What does a write cost through a client, against one that starts inside the host?

    python bench/bench_served.py [--groups 48 5000] [--runs 3] [--record]

Each row is `multiraft bench` with or without `--served`, at a light fixed rate and at full load. Both have
the same state machine, which only counts. The CPU time is that of the hosts, without the client.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, arguments, bench_command

LOADS = {"500/s": ("--rate", "500"), "1,024 in flight": ()}
SOURCES = {"inside": (), "served": ("--served",)}


def measured(groups: int, load: str, source: str) -> Figures:
    found = bench_command(*LOADS[load], *SOURCES[source], groups=groups, warmup=2)
    return {
        "per_second": found["per_second"],
        "p50_ms": found["latency_ms"]["p50"],
        "p99_ms": found["latency_ms"]["p99"],
        "cpu_us": found["cpu_us_per_operation"],
        "rss_mib": max(found["rss_mib_per_host"]),
    }


def main() -> None:
    parser = arguments(__doc__)
    parser.add_argument("--groups", type=int, nargs="+", default=[48, 5000])
    options = parser.parse_args()
    rows = [
        ({"groups": groups, "load": load, "source": source}, partial(measured, groups, load, source))
        for groups in options.groups
        for load in LOADS
        for source in SOURCES
    ]
    Bench("served", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
