"""`--p99-ms` and `--max-failures`: whether a benchmark has passed. Pure."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from multiraft.cli.lab.results import has_missed
from multiraft.cli.lab.sweep import Point
from multiraft.counts import count


@attrs.frozen
class Limits:
    """What a team's CI accepts. None: anything."""

    p99_ms: float | None = None
    max_failures: int | None = None

    def __bool__(self) -> bool:
        return self.p99_ms is not None or self.max_failures is not None

    def exceeded(self, point: Point) -> list[str]:
        """Why a plan has not passed. Failures count in its worst run, and the p99 in its median."""
        runs, reasons = [run["summary"] for run in point.runs], []
        failed = max(run["failed"] for run in runs)
        if self.max_failures is not None and failed > self.max_failures:
            reasons.append(
                f"{count(failed, 'operation')} failed, and --max-failures is {self.max_failures:,}"
            )
        if self.p99_ms is None:
            return reasons
        # The p99 is that of acknowledged operations, so it can be low because most had no such luck.
        limit, p99 = f"--p99-ms {self.p99_ms:g}", point.spread().get("p99_ms", {}).get("median")
        if p99 is None:
            reasons.append(f"{limit} was not met: no operation was acknowledged")
        elif p99 > self.p99_ms:
            reasons.append(f"the p99 of {p99:g} ms exceeds {limit}")
        elif any(self._lacks_latencies(run) for run in runs):
            reasons.append(f"{limit} was not met: over 1% of the operations failed or did not finish")
        elif self._has_missed_rate(point):
            reasons.append(f"{limit} was not met: the run missed its rate")
        return reasons

    def _lacks_latencies(self, run: dict[str, int]) -> bool:
        lacking = run.get("unfinished", 0) + (run["failed"] if self.max_failures is None else 0)
        return 100 * lacking > lacking + run["operations"] + run.get("aborted", 0)

    def _has_missed_rate(self, point: Point) -> bool:
        """Failures that `--max-failures` allows have been started on time."""
        run = point.median["summary"]
        allowed = 0 if self.max_failures is None else run["failed"]
        reached = run["per_second"] * run["seconds"] + run.get("aborted", 0) + allowed
        return "rate" in run and has_missed(run["rate"] * run["seconds"], reached)

    def rates_not_met(self, points: Sequence[Point]) -> list[float]:
        return sorted({point.plan.rate or 0.0 for point in points if self.exceeded(point)})

    def highest_rate(self, points: Sequence[Point]) -> float | None:
        """Of those at which all plans have passed."""
        rates = {point.plan.rate or 0.0 for point in points}
        return max(rates.difference(self.rates_not_met(points)), default=None)
