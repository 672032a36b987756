"""What do transactions cost compared with single writes, under contention, and when a coordinator dies?

    python bench/bench_transactions.py [--runs 3] [--record]

Each row is one `multiraft bench` command, which also checks the final state.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, arguments, bench_command

OPTIONS = (
    "--mode put",
    "--mode transfer",
    "--mode hot-key --inflight 32",
    "--mode transfer --inflight 64 --records 500 --kill-at 3",
)


def measured(options: str) -> Figures:
    found = bench_command(*options.split())
    figures = {name: found[name] for name in ("groups", "inflight", "per_second")}
    latencies = {f"{name}_ms": value for name, value in found["latency_ms"].items()}
    return {**figures, **latencies, "cpu_us": found["cpu_us_per_operation"]}


def main() -> None:
    bench = Bench("transactions", arguments(__doc__).parse_args())
    bench.measure([({"options": each}, partial(measured, each)) for each in OPTIONS], warmup=False)


if __name__ == "__main__":
    main()
