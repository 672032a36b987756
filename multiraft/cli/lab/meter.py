"""Counts what becomes of a load's operations, in memory that does not grow with their number."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from math import ceil
from time import perf_counter
from typing import Any, Final, NamedTuple

NAMES_MAX: Final = 64
"""Of kinds of errors, and of a workload's names for its calls. Further ones count as `OTHER`."""
OTHER: Final = "(others)"
TEXT_MAX: Final = 200
"""Characters that are kept of a name or an error's text."""

Latencies = Counter[int]
"""How many operations took each number of microseconds, as `rounded_us` gives it."""


def rounded_us(seconds: float) -> int:
    """Microseconds with three significant digits. It rounds up, so that no latency looks better."""
    us, unit = seconds * 1e6, 1
    while us > 1000 * unit:
        unit *= 10
    return ceil(us / unit) * unit or 1


def _printable(text: str) -> str:
    return " ".join(text[:TEXT_MAX].encode(errors="replace").decode().split())


def merged(parts: Iterable[Iterable[Sequence[int]]]) -> Latencies:
    """The sum of latencies that have come as pairs in JSON."""
    total = Latencies()
    for pairs in parts:
        for us, count in pairs:
            total[us] += count
    return total


def quantile_ms(latencies: Latencies, fraction: float) -> float | None:
    """None if there are no samples."""
    rank = min(latencies.total() - 1, int(latencies.total() * fraction))
    for us in sorted(latencies):
        rank -= latencies[us]
        if rank < 0:
            return us / 1e3
    return None


class Tick(NamedTuple):
    """The counts since the load began, at one moment."""

    at: float
    """By perf_counter, which all processes of a machine share."""
    operations: int
    failures: int


class Meter:
    """The base of all loads. Its counters never go back; all else is of the window that `begin` starts.

    A failure is no latency sample: a refusal is quick, and would make an overloaded cluster look fast.
    """

    def __init__(self) -> None:
        self.operations = 0
        """Acknowledged ones."""
        self.failures = 0
        self.aborts = 0
        """Proposals that the machine refused. They count neither as operations nor as failures."""
        self.begin()

    def begin(self) -> None:
        self._ticks = [self._now()]
        self._end: Tick | None = None
        self._earlier_aborts = self.aborts
        self.latencies = Latencies()
        """Since the last tick."""
        self._steps = [self.latencies]
        self._named: dict[str, Latencies] = {}
        self._errors = Counter[str]()
        self._examples: dict[str, str] = {}

    def sample(self, seconds: float) -> None:
        self.latencies[rounded_us(seconds)] += 1

    def sample_named(self, name: str, seconds: float) -> None:
        """For the results by name only."""
        if (latencies := self._named.get(name)) is None:
            name = _printable(name) if len(self._named) < NAMES_MAX else OTHER
            latencies = self._named.setdefault(name, Latencies())
        latencies[rounded_us(seconds)] += 1

    def count_failure(self, error: BaseException) -> None:
        self.failures += 1
        if (kind := type(error).__name__) not in self._errors:
            kind = kind if len(self._errors) < NAMES_MAX else OTHER
            self._examples[kind] = self.describe(error)
        self._errors[kind] += 1

    def describe(self, error: BaseException) -> str:
        return _printable(str(error))

    def tick(self) -> None:
        """End a step of the curves over time."""
        if self._end is None:
            self._ticks.append(self._now())
            self.latencies = Latencies()
            self._steps.append(self.latencies)

    def end(self) -> None:
        """Stop the clock. Operations that end later are in the last step, but not in the throughput."""
        self._end = self._end or self._now()

    def measured(self) -> dict[str, Any]:
        """The window, for JSON. `steps` has the latencies between each two `ticks`."""
        self.end()
        first, last = self._ticks[0], self._end
        assert last is not None
        return {
            "seconds": last.at - first.at,
            "operations": last.operations - first.operations,
            "late_operations": self.operations - last.operations,
            "aborts": self.aborts - self._earlier_aborts,
            "errors": dict(self._errors),
            "examples": dict(self._examples),
            "earlier_failures": first.failures,
            "ticks": [*self._ticks, last._replace(failures=self.failures)],
            "steps": [[*each.items()] for each in self._steps],
            "named": {name: [*each.items()] for name, each in self._named.items()},
        }

    def _now(self) -> Tick:
        return Tick(perf_counter(), self.operations, self.failures)
