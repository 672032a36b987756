"""Do more hosts do more work, and how long does the repair of a dead one take?

    python bench/bench_scaleout.py [--hosts 3 6 12 24] [--baseline PYTHON] [--runs 2] [--record]
    python bench/bench_scaleout.py --repair 2000 [--hosts 12] [--baseline PYTHON] [--record]

Hosts are on three pretended machines, and the planner places the ranges. For throughput they run in slow
motion (scaleout/slow_motion.py), and rates are converted to one core per host. Repair runs at full speed.
With --baseline, runs alternate with the multiraft that another interpreter has installed. Needs Linux.
"""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import ROOT, Bench, arguments, run_json

RUN = str(ROOT / "bench" / "scaleout" / "run.py")


def version(python: str) -> str:
    said = subprocess.run([python, "-P", "-m", "multiraft", "--version"], capture_output=True, check=True)
    return said.stdout.decode().split()[1]


def main() -> None:
    parser = arguments(__doc__, runs=2)
    parser.add_argument("--hosts", type=int, nargs="+", help="multiples of 3")
    parser.add_argument("--baseline", metavar="PYTHON", help="an interpreter with another release")
    parser.add_argument(
        "--repair", type=int, metavar="MEGABYTES", help="time the repair of a host with so much"
    )
    options = parser.parse_args()
    sizes = options.hosts or ([12] if options.repair else [3, 6, 12, 24])
    if any(size % 3 or size < (6 if options.repair else 3) for size in sizes):
        parser.error("--hosts takes multiples of 3, and a repair needs at least 6")
    what, more = ("repair", [str(options.repair)]) if options.repair else ("load", [])
    rows = [
        (
            {"hosts": size, "version": version(python)},
            partial(run_json, [python, RUN, what, str(size), *more]),
        )
        for size in sizes
        for python in filter(None, (sys.executable, options.baseline))
    ]
    Bench("repair" if options.repair else "scaleout", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
