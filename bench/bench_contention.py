"""Do transfers keep their rate as more callers contend for few accounts?

    python bench/bench_contention.py [--only transact batch] [--accounts 10] [--callers 1 64] [--record]

The clusters and workloads are those of bench_postgres.py.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_postgres import run

if __name__ == "__main__":
    run("contention", __doc__, ["transact"], [1, 4, 16, 64, 256], [2, 10, 100, 10_000])
