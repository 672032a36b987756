"""How many operations a second, how late, at what cost: the cluster's table.

    python bench/bench_throughput.py [--only 48x1024] [--seconds 5] [--runs 3] [--record]

Each row is `multiraft bench --json`: three processes, real sockets, real fdatasync.
bench_scaling.py and bench_peers.py have the other numbers of groups and of writes in flight.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, RunFailed, arguments, bench_command

ROWS: tuple[tuple[str, int, int, int], ...] = (
    ("write", 48, 8192, 16),
    ("write", 48, 1024, 256),
    ("write", 1000, 8192, 16),
    ("read", 48, 1024, 16),
    ("lease-read", 48, 1024, 16),
)
"""Mode, groups, outstanding in all, bytes."""


def once(row: dict[str, Any], seconds: float, warmup: float) -> Figures:
    load = {"groups": row["groups"], "inflight": row["inflight"], "payload": row["payload"]}
    got = bench_command(mode=row["mode"], seconds=seconds, warmup=warmup, **load)
    found = {
        "per_second": got["per_second"],
        "p50_ms": got["latency_ms"]["p50"],
        "p99_ms": got["latency_ms"]["p99"],
        "cpu_us": got["cpu_us_per_operation"],
        "syncs_per_second": got["fdatasync_per_second"],
        "rss_mib": max(got["rss_mib_per_host"]),
    }
    if None in found.values():
        raise RunFailed(f"too few operations were done to say how long they take: {got['operations']}")
    return found


def main() -> None:
    parser = arguments(__doc__, seconds=5)
    parser.add_argument("--warmup", type=float, default=2.0, help="seconds of load before; default: 2")
    parser.add_argument("--only", default="", help="rows whose mode or GROUPSxOUTSTANDING this is")
    parser.add_argument("--groups-max", type=int, default=10000, help="leave rows with more groups out")
    options = parser.parse_args()
    rows = []
    for mode, groups, inflight, payload in ROWS:
        row = {"mode": mode, "groups": groups, "inflight": inflight, "payload": payload}
        if options.only in ("", mode, f"{groups}x{inflight}") and groups <= options.groups_max:
            rows.append((row, partial(once, row, options.seconds, options.warmup)))
    if not rows:
        parser.error(f"no row is {options.only!r}; rows are named write, read, lease-read, or like 48x1024")
    Bench("throughput", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
