"""How does the engine's throughput change with the number of groups?

    python bench/bench_scaling.py [--baseline PYTHON] [--seconds 4] [--runs 3] [--record]

`multiraft bench` with 1 to 10,000 groups, alternating a task per write and callbacks. With --baseline, the
multiraft that another interpreter has installed takes turns too, with a task per write.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, arguments, run_json

ENGINE = ((1, 1), (1, 1024), (48, 1024), (1000, 1024), (10_000, 8192))
"""Groups, and writes in flight."""


def engine(python: str, mode: str, groups: int, inflight: int, seconds: float) -> Figures:
    options = f"--mode {mode} --groups {groups} --inflight {inflight} --seconds {seconds} --warmup 2 --json"
    # Without PYTHONSAFEPATH another interpreter would import this checkout.
    got = run_json(["env", "PYTHONSAFEPATH=1", python, "-m", "multiraft", "bench", *options.split()])
    return {
        "per_second": got["per_second"],
        "p50_ms": got["latency_ms"]["p50"],
        "server_cpu_us": got["cpu_us_per_operation"],
    }


def main() -> None:
    parser = arguments(__doc__, seconds=4)
    parser.add_argument("--baseline", metavar="PYTHON", help="an interpreter with another multiraft")
    parser.add_argument("--baseline-name", default="previous release", help="its name in tables")
    options = parser.parse_args()
    turns = {mode: (sys.executable, mode) for mode in ("write", "callback-write")}
    if options.baseline:
        turns[f"write, {options.baseline_name}"] = options.baseline, "write"
    rows = [
        (
            {"mode": name, "groups": groups, "outstanding": inflight},
            partial(engine, python, mode, groups, inflight, options.seconds),
        )
        for groups, inflight in ENGINE
        for name, (python, mode) in turns.items()
    ]
    Bench("scaling", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
