"""Run and record every table of README.md, for `make plots`.

    python bench/figures.py [--quick] [--fresh] [--groups-max 1000] [--only scaling]

Everything goes to results/, one line of JSON a row, with the machine and the date. Takes about two
hours on an idle machine. `--quick` makes one short run of each row. Close everything else before.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent

QUICK = {
    "postgres": (),
    "contention": ("--seconds", "2"),
    "scaling": ("--seconds", "3"),
    "aging": ("--age", "200000", "--seconds", "10"),
    "etcd": ("--seconds", "3"),
    "served": (),
    "encryption": ("--seconds", "2"),
    "overload": (),
    "scaleout": ("--hosts", "3", "12"),
    "transactions": (),
    "large": ("--megabytes", "100"),
    "sql": ("--tenants", "100"),
    "tenants": ("--tenants", "500"),
    "fairness": ("--windows", "1"),
    "idle": ("--seconds", "5"),
    "many": ("--seconds", "5"),
}
"""Every table, and what shortens its runs."""
QUESTIONS = tuple(QUICK)


def commands(question: str, quick: bool, groups_max: int) -> list[list[str]]:
    runs = "1" if quick else "3"
    script = [sys.executable, str(HERE / f"bench_{question}.py"), "--record", "--runs", runs]
    made = [*script, *QUICK[question]] if quick else [*script]
    if question == "idle":
        made += ["--groups", *(str(each) for each in (10, 100, 1_000, 10_000) if each <= groups_max)]
    if question == "many":
        made += ["--groups", str(min(100_000, groups_max))]
    if question == "aging":
        return [made, [*script, "--durable-mib", "64" if quick else "1024"]]
    if question == "large":
        return [made, [*script, "--megabytes", "20", "--groups", "1000", "--steps", "backup"]]
    return [made]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="one short run of each row")
    parser.add_argument(
        "--fresh", action="store_true", help="replace the results of each table that succeeds"
    )
    parser.add_argument("--groups-max", type=int, default=100_000, help="most groups for idle and many")
    parser.add_argument("--only", choices=QUESTIONS, nargs="+", default=QUESTIONS)
    options = parser.parse_args()
    failed = []
    for question in options.only:
        print(f"\n== {question}", flush=True)
        results = HERE / "results" / f"{question}.jsonl"
        old_bytes = results.stat().st_size if options.fresh and results.exists() else 0
        began = time.monotonic()
        codes = [subprocess.call(each) for each in commands(question, options.quick, options.groups_max)]
        print(f"({time.monotonic() - began:.0f} s)", flush=True)
        if any(codes):
            failed.append(question)
        elif old_bytes and (new := results.read_bytes()[old_bytes:]):
            results.write_bytes(new)
    if failed:
        sys.exit(f"not all could be measured: {', '.join(failed)}")


if __name__ == "__main__":
    main()
