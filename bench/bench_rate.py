"""What do writes that come one by one cost, and how long do they wait?

    python bench/bench_rate.py [--rates 500 2000 10000] [--runs 3] [--record]

Closed loops wake up together, so a pass finds many writes; clients know nothing of each other. Here writes
start at random times, on the host that leads the group and on one that forwards them. Latency counts from
when a write was due.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, arguments, bench_command

GROUPS = 48
SECONDS = 10
"""In a shorter run one pause decides the p99."""


def measured(rate: int, forwarded: bool) -> Figures:
    flags = ["--forwarded"] if forwarded else []
    found = bench_command(*flags, rate=rate, groups=GROUPS, seconds=SECONDS, warmup=1)
    return {
        "per_second": found["per_second"],
        "p50_ms": found["latency_ms"]["p50"],
        "p99_ms": found["latency_ms"]["p99"],
        "cpu_us": found["cpu_us_per_operation"],
        "syncs_per_write": found["fdatasync_per_second"] / found["per_second"],
    }


def main() -> None:
    parser = arguments(__doc__)
    parser.add_argument("--rates", type=int, nargs="+", default=[500, 2000, 10_000], help="on the leader")
    parser.add_argument("--forwarded-rates", type=int, nargs="*", default=[2000], help="on a follower")
    options = parser.parse_args()
    rows = [
        ({"rate": rate, "on": on}, partial(measured, rate, on == "follower"))
        for on, rates in (("leader", options.rates), ("follower", options.forwarded_rates))
        for rate in rates
    ]
    Bench("rate", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
