"""Do more hosts do more work?

    python bench/bench_scaleout.py [--hosts 3 6 12 24] [--baseline PYTHON] [--runs 2] [--record]

Hosts are on three pretended machines, and the planner places the ranges. They run in slow
motion (scaleout/slow_motion.py), and rates are converted to one core per host.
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
    parser.add_argument("--hosts", type=int, nargs="+", default=[3, 6, 12, 24], help="multiples of 3")
    parser.add_argument("--baseline", metavar="PYTHON", help="an interpreter with another release")
    options = parser.parse_args()
    if any(size % 3 or size < 3 for size in options.hosts):
        parser.error("--hosts takes multiples of 3")
    rows = [
        (
            {"hosts": size, "version": version(python)},
            partial(run_json, [python, RUN, str(size)]),
        )
        for size in options.hosts
        for python in filter(None, (sys.executable, options.baseline))
    ]
    Bench("scaleout", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
