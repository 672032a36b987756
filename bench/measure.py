"""What every benchmark here shares: the machine, several runs, what to print and what to keep.

A script asks one question. It measures each row several times, round by round rather than one row
after the other, so that a slow minute of the machine falls on all of them; prints the median with
the lowest and the highest; and appends one line of JSON per row to results/ when told to.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import attrs

from multiraft.cli.lab.machine import jiffies, machine

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "bench" / "results"

QUIET_PERCENT = 10
"""A run is disturbed if other programs use more of the machine."""
SPAN_S_MIN = 1.0
"""The kernel counts in ticks, so in a shorter run a single one would look like a disturbance."""

Figures = Mapping[str, float]
Row = Mapping[str, Any]


# --- the machine ---------------------------------------------------------------------------------


def revision() -> str:
    """The commit that is measured; with "+" if code differs from it; "" outside a checkout."""
    try:
        commit = _git("rev-parse", "--short", "HEAD")
        changed = _git("status", "--porcelain", "--untracked-files=no", "--", ".", *NOT_CODE)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return commit + ("+" if changed else "")


NOT_CODE = (":!bench/results", ":!bench/plots", ":!*.md")


def _git(*arguments: str) -> str:
    return subprocess.run(
        ["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.strip()


class Others:
    """How busy the machine was with anything but us and the processes we waited for.

    `servers_s` returns the CPU time of our processes that keep running.
    """

    def __init__(self, servers_s: Callable[[], float] = lambda: 0.0) -> None:
        self._servers_s = servers_s
        self._busy, self._all, self._own = *jiffies(), _own_cpu_s() + servers_s()
        self._tick = 1 / os.sysconf("SC_CLK_TCK")

    def percent(self) -> float:
        """Of all cores together, since this object was made. What the hypervisor took counts too."""
        busy, total = jiffies()
        spent = (total - self._all) * self._tick
        others = (busy - self._busy) * self._tick - (_own_cpu_s() + self._servers_s() - self._own)
        return max(0.0, 100 * others / max(spent, SPAN_S_MIN))


def _own_cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


# --- several runs --------------------------------------------------------------------------------


@attrs.frozen
class Figure:
    """One figure over the runs."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Figure:
        return cls(statistics.median(values), min(values), max(values))

    def __str__(self) -> str:
        if self.low == self.high:
            return digits(self.median)
        return f"{digits(self.median)} ({digits(self.low)} to {digits(self.high)})"


def digits(value: float) -> str:
    """Three significant digits, or all before the point; 0 is plain."""
    if abs(value) >= 100 or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def percentile(ascending: Sequence[float], fraction: float) -> float:
    """Of sorted samples; nan if there are none."""
    if not ascending:
        return float("nan")
    return ascending[min(len(ascending) - 1, int(len(ascending) * fraction))]


def summed_up(runs: Sequence[Figures]) -> dict[str, Figure]:
    """Each figure's median and spread. A figure that a run lacks is left out of that run only."""
    names = dict.fromkeys(name for run in runs for name in run)
    return {name: Figure.of([run[name] for run in runs if name in run]) for name in names}


class Bench:
    """One script's run: how often, what is kept, what is printed."""

    def __init__(self, question: str, options: argparse.Namespace) -> None:
        self.question = question
        self.runs: int = options.runs
        self._record: bool = options.record
        at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        self._head = {"question": question, "at": at, "revision": revision(), "machine": machine()}
        print("{cpu}, {cores} cores, {memory_gib} GiB, Linux {kernel}, {python}".format_map(machine()))
        print(
            "fdatasync of 4 KiB: p50 {fdatasync_us_p50} us, p99 {fdatasync_us_p99} us; "
            "a fixed loop: {spin_us} us".format_map(machine())
        )

    def measure(self, rows: Sequence[tuple[Row, Callable[[], Figures]]], warmup: bool = True) -> None:
        """Measure every row `runs` times, round by round; print and keep each.

        Args:
            rows: What names a row, and what measures it once.
            warmup: Measure each row once more, before, and forget that. False: each measurement
                warms up by itself.

        A row that cannot be measured is left out, after its first failure. Unless that was only
        because something is `Missing`, the script ends with an error, after the other rows.
        """
        seen: list[list[Figures]] = [[] for _ in rows]
        failures: dict[int, RunFailed | Missing] = {}
        for run in range(self.runs + warmup):
            for number, (row, once) in enumerate(rows):
                if number in failures:
                    continue
                _say(f"run {run + 1} of {self.runs + warmup}: {label(row)}")
                try:
                    measured = _with_others(once)
                except (Missing, RunFailed) as failure:  # the other rows are still worth their time
                    failures[number] = failure
                else:
                    if run or not warmup:
                        seen[number].append(measured)
        _say("")
        for number, reason in failures.items():
            print(f"{label(rows[number][0])}\n    not measured: {reason}", flush=True)
        self.keep_all([(row, summed_up(seen[at])) for at, (row, _) in enumerate(rows) if at not in failures])
        failed = sum(isinstance(each, RunFailed) for each in failures.values())
        if failed:
            sys.exit(f"{failed} of {len(rows)} rows could not be measured")

    def measure_parts(self, once: Callable[[], Sequence[tuple[Row, Figures]]]) -> None:
        """As `measure`, where one run gives all rows. It has waited for the processes that it started."""
        seen: list[list[tuple[Row, Figures]]] = []
        for _ in range(self.runs):
            others = Others()
            parts = once()
            busy = round(others.percent(), 1)
            seen.append([(row, {**figures, "others_percent": busy}) for row, figures in parts])
        rows = zip(*seen, strict=True)
        self.keep_all([(same[0][0], summed_up([figures for _, figures in same])) for same in rows])

    def keep(self, row: Row, figures: Mapping[str, Figure]) -> None:
        self.keep_all([(row, figures)])

    def keep_all(self, rows: Sequence[tuple[Row, Mapping[str, Figure]]]) -> None:
        """Print the rows; append them to results/ if that was asked for.

        After a disturbed run the script ends with an error and records no row, as tables compare their rows.
        """
        for row, figures in rows:
            print(label(row))
            width = max(map(len, figures))
            for name, figure in figures.items():
                print(f"    {name:<{width}}  {figure}")
        sys.stdout.flush()
        if not self._record:
            return
        for row, figures in rows:
            if (others := figures.get("others_percent")) and others.high > QUIET_PERCENT:
                sys.exit(
                    f"not recorded: other programs used {others.high:g}% of the machine during a run of "
                    f"'{label(row)}', and the limit is {QUIET_PERCENT}%. Stop them and measure again"
                )
        for row, figures in rows:
            line = {
                **self._head,
                "row": dict(row),
                "runs": self.runs,
                "figures": {name: attrs.asdict(figure) for name, figure in figures.items()},
            }
            RESULTS.mkdir(exist_ok=True)
            with open(RESULTS / f"{self.question}.jsonl", "a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")


def _with_others(once: Callable[[], Figures]) -> Figures:
    """A measurement, and beside it how busy the machine was with something else."""
    others = Others()
    figures = dict(once())
    return {**figures, "others_percent": round(others.percent(), 1)}


def _say(text: str) -> None:
    """Progress, where somebody looks on."""
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)


def label(row: Row) -> str:
    return ", ".join(f"{name} {value}" for name, value in row.items())


def arguments(
    description: str | None, *, runs: int = 3, seconds: float | None = None
) -> argparse.ArgumentParser:
    """The options that all scripts have."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=int, default=runs, help=f"default: {runs}")
    parser.add_argument("--record", action="store_true", help="append undisturbed figures to bench/results/")
    if seconds is not None:
        parser.add_argument(
            "--seconds", type=float, default=seconds, help=f"of each run; default: {seconds:g}"
        )
    return parser


def recorded(question: str) -> list[dict[str, Any]]:
    """All lines that were kept for a question, oldest first; none if it was never asked."""
    try:
        with open(RESULTS / f"{question}.jsonl", encoding="utf-8") as file:
            return [json.loads(line) for line in file]
    except FileNotFoundError:
        return []


# --- hosts in processes of their own -------------------------------------------------------------


class RunFailed(Exception):
    """A program that was to be measured ended with an error; this is what it said."""


class Missing(Exception):
    """What was to be measured is not installed; the message says how to install it."""


def run_json(command: Sequence[str]) -> dict[str, Any]:
    """Run a program of this checkout; the JSON object on its last line. Raises: RunFailed."""
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        raise RunFailed(f"{' '.join(command)}: {(done.stderr or done.stdout).strip()}")
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result


def bench_command(*flags: str, **options: object) -> dict[str, Any]:
    """`multiraft bench --json` with these options: its object."""
    command = [sys.executable, "-m", "multiraft", "bench", "--json", *flags]
    for name, value in options.items():
        command += [f"--{name}", str(value)]
    return run_json(command)
