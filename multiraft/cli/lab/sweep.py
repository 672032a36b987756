"""Several plans, several runs of each: which is the median run, and how far the others are from it."""

from __future__ import annotations

import re
import statistics
from collections.abc import Awaitable, Callable, Mapping, Sequence
from decimal import Decimal
from math import isnan
from typing import Any

import attrs
import click
import trio

from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.run import measure
from multiraft.cli.lab.ycsb import WORKLOADS
from multiraft.cli.output import Progress, progress
from multiraft.cli.settings import Size
from multiraft.errors import MultiraftError
from multiraft.runtime.exception_groups import ungrouped

Record = dict[str, Any]
"""What `measure` returns."""

SWEPT = ("groups", "payload", "inflight", "rate")

FIGURES: Mapping[str, Callable[[Mapping[str, Any]], float | None]] = {
    "per_second": lambda summary: summary["per_second"],
    "failed": lambda summary: summary["failed"],
    "p50_ms": lambda summary: summary["latency_ms"]["p50"],
    "p99_ms": lambda summary: summary["latency_ms"]["p99"],
    "p999_ms": lambda summary: summary["latency_ms"].get("p999"),
    "max_ms": lambda summary: summary["latency_ms"]["max"],
    "cpu_us_per_operation": lambda summary: summary["cpu_us_per_operation"],
    "cpu_percent": lambda summary: _mean(summary["cpu_percent_per_host"]),
    "cpu_percent_max": lambda summary: max(summary["cpu_percent_per_host"], default=None),
    "rss_mib": lambda summary: _mean(summary["rss_mib_per_host"]),
    "log_mib": lambda summary: _mean(summary["log_mib_per_host"]),
    "fdatasync_per_second": lambda summary: summary["fdatasync_per_second"],
}
"""What is compared between runs; of hosts their mean."""


def _mean(values: Sequence[float]) -> float | None:
    """None: no host's metrics could be read."""
    return round(statistics.mean(values), 1) if values else None


class Rates(click.ParamType[tuple[float, ...]]):
    """One positive number, or several with commas between."""

    name = "RATE,..."

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        parts: list[Any] = [*value.split(",")]
        rates = [click.FloatRange(0, min_open=True)(part, param, ctx) for part in parts]
        if any(map(isnan, rates)):
            self.fail(f"{value!r} is not a rate", param, ctx)
        return tuple(dict.fromkeys(rates))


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
            for name in ("warnings", "errors"):  # the median run must not hide those of the others
                runs = enumerate((run["summary"] for run in self.runs), 1)
                if said := [f"run {number}: {text}" for number, run in runs for text in run.get(name, ())]:
                    summary[name] = said
        return summary


async def measure_all(plans: Sequence[Plan], runs: int, data_dir: str | None) -> list[Point]:
    """Measure round by round, and not one plan after the other: a slow minute of the machine falls on all.

    If a running cluster fails meanwhile, this returns what it has. The last run's `errors` say why.
    """
    points = [Point(plan) for plan in plans]
    total = len(points) * runs
    with progress() as shown:
        once = await _way_to_measure(plans[0], data_dir, shown)
        last: Record | None = None
        for number in range(total):
            point = points[number % len(points)]
            numbered = shown.prefixed(f"run {number + 1} of {total}: " if total > 1 else "")
            try:
                with ungrouped():
                    record = await once(point.plan, numbered)
            except MultiraftError as error:
                if not point.plan.connect or last is None:
                    raise
                last["summary"]["errors"] = [f"the next run failed: {error}"]
                break
            await trio.lowlevel.checkpoint_if_cancelled()  # a signal may have come during the cleanup
            point.runs.append(last := record)
            if "errors" in record["summary"]:
                break
            if total > 1:
                numbered.done("measured")
    return [point for point in points if point.runs]


async def _way_to_measure(
    first: Plan, data_dir: str | None, shown: Progress
) -> Callable[[Plan, Progress], Awaitable[Record]]:
    """All plans of a command have the same. A running cluster is examined once for all of them."""
    if not first.clients:
        return lambda plan, shown: measure(plan, data_dir, shown)
    from multiraft.cli.lab.clients import measure_connected, measure_served  # they double the start-up time
    from multiraft.cli.lab.connected import find_target

    if not first.connect:
        return lambda plan, shown: measure_served(plan, data_dir, shown)
    target = await find_target(first, shown)
    return lambda plan, shown: measure_connected(plan, target, shown)
