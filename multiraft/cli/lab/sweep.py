"""Several plans, several runs of each: which is the median run, and how far the others are from it."""

from __future__ import annotations

import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any

import attrs
import click

from multiraft.cli.lab.run import Plan, measure
from multiraft.cli.lab.ycsb import WORKLOADS
from multiraft.cli.output import progress
from multiraft.cli.settings import Size

Record = dict[str, Any]
"""What `measure` returns."""

SWEPT = ("groups", "payload", "inflight")

FIGURES: Mapping[str, Callable[[Mapping[str, Any]], float | None]] = {
    "per_second": lambda summary: summary["per_second"],
    "p50_ms": lambda summary: summary["latency_ms"]["p50"],
    "p99_ms": lambda summary: summary["latency_ms"]["p99"],
    "max_ms": lambda summary: summary["latency_ms"]["max"],
    "cpu_us_per_operation": lambda summary: summary["cpu_us_per_operation"],
    "cpu_percent": lambda summary: round(statistics.mean(summary["cpu_percent_per_host"]), 1),
    "rss_mib": lambda summary: round(statistics.mean(summary["rss_mib_per_host"]), 1),
    "log_mib": lambda summary: round(statistics.mean(summary["log_mib_per_host"]), 1),
    "fdatasync_per_second": lambda summary: summary["fdatasync_per_second"],
}
"""What is compared between runs; of hosts their mean."""


class Numbers(click.ParamType[tuple[int, ...]]):
    """One whole number, or several with commas between."""

    name = "N,..."

    def __init__(self, least: int, *, sizes: bool = False) -> None:
        self._least, self._sizes = least, sizes

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        numbers = []
        for part in value.split(","):
            try:
                number = Size().convert(part, param, ctx) if self._sizes else int(part)
            except ValueError:
                self.fail(f"{part!r} in {value!r} is not a whole number", param, ctx)
            if number < self._least:
                self.fail(f"{number} in {value!r} is less than {self._least}", param, ctx)
            numbers.append(number)
        return tuple(dict.fromkeys(numbers))


class Writes(click.ParamType[int]):
    """A whole number that may be large: 10000000, 10_000_000, 10M or 1e7."""

    name = "WRITES"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = re.sub("M$", "e6", re.sub("[kK]$", "e3", str(value)))
        if not re.fullmatch(r"\d+(_\d+)*(\.\d+)?([eE]\d\d?)?", text) or Decimal(text) != int(Decimal(text)):
            self.fail(f"{value!r} is not a number of writes, such as 50000, 500k or 10M", param, ctx)
        return int(Decimal(text))


class Workloads(click.ParamType[str]):
    """One of YCSB's workloads, or several: A, or ABCDEF."""

    name = "A..F"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        asked = str(value).upper().replace(",", "")
        if not asked or not set(asked) <= WORKLOADS.keys():
            self.fail(f"{value!r} names no workloads; there are {', '.join(WORKLOADS)}", param, ctx)
        return "".join(dict.fromkeys(asked))


@attrs.frozen
class Point:
    """One plan and its runs."""

    plan: Plan
    runs: list[Record] = attrs.field(factory=list)

    @property
    def median(self) -> Record:
        """The run in the middle by throughput; of idle ones, by processor time. Of two, the lower one."""
        what = "cpu_percent" if self.plan.mode == "idle" else "per_second"
        ordered = sorted(self.runs, key=lambda run: FIGURES[what](run["summary"]) or 0.0)
        return ordered[(len(ordered) - 1) // 2]

    def spread(self) -> dict[str, dict[str, float]]:
        """Of every figure that was measured: the lowest, the median and the highest run."""
        found: dict[str, dict[str, float]] = {}
        for name, of in FIGURES.items():
            values = [value for run in self.runs if (value := of(run["summary"])) is not None]
            if values:
                found[name] = {
                    "low": min(values),
                    "median": statistics.median_low(values),
                    "high": max(values),
                }
        return found

    def result(self) -> dict[str, Any]:
        """The object that `--json` prints: the median run, and with several runs what all of them had."""
        summary: dict[str, Any] = dict(self.median["summary"])
        if len(self.runs) > 1:
            summary["spread"] = self.spread()
            summary["runs"] = [
                {name: of(run["summary"]) for name, of in FIGURES.items()} for run in self.runs
            ]
        return summary


async def measure_all(plans: Sequence[Plan], runs: int, data_dir: str | None) -> list[Point]:
    """Measure round by round, and not one plan after the other: a slow minute of the machine falls on all."""
    points = [Point(plan) for plan in plans]
    total = len(points) * runs
    with progress() as shown:
        for number in range(total):
            point = points[number % len(points)]
            numbered = shown.prefixed(f"run {number + 1} of {total}: " if total > 1 else "")
            point.runs.append(await measure(point.plan, data_dir, numbered))
            if total > 1:
                numbered.done("measured")
    return points
