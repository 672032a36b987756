"""Adds up what the processes of a run have measured, and says what is wrong with it. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Any, Final

from multiraft.cli.lab.meter import Latencies, merged, quantile_ms
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.watch import histogram, load_curves
from multiraft.compiled import BUILD
from multiraft.counts import count

P999_SAMPLES_MIN: Final = 1000
RATE_SHARE_MIN: Final = 0.95
"""A run that reaches less than this share of its rate has missed it."""
UNFINISHED_S: Final = 1.0
"""An operation that has waited this long when the load is cancelled is too slow to be left out silently."""
BUSY_MAX: Final = 0.9
"""A client whose event loop is busy for more than this share of the time limits the load."""

Result = dict[str, Any]
"""What `Meter.measured` has returned in one process, and what the process has added."""


def latencies_of(results: Sequence[Result]) -> Latencies:
    return merged(step for each in results for step in each["steps"])


def summary(plan: Plan, results: Sequence[Result], hosts: Sequence[Result] | None = None) -> dict[str, Any]:
    """The object that `--json` prints.

    Args:
        plan: What was asked for.
        results: Of the processes that made the load.
        hosts: What each host has used, if those are other processes. Some hosts may be missing.
    """
    hosts = results if hosts is None else hosts
    seconds = max(each["seconds"] for each in results)  # one that was killed has less to tell
    operations = sum(each["operations"] for each in results)
    cpu_s = sum(each["cpu_s"] for each in hosts)
    aborted = sum(each["aborts"] for each in results)
    per_second = sum(each["operations"] / each["seconds"] for each in results)
    asked = {
        "rate": plan.rate,
        "forwarded": plan.forwarded,
        "records": plan.records,
        "age": plan.age,
        "workload": plan.workload,
        "target": plan.clients and ("connected" if plan.connect else "served"),
        "clients": plan.clients,
        **dict(zip(("machines", "proposal"), plan.code, strict=False)),
    }
    found = {
        "build": BUILD,
        "mode": plan.mode,
        "hosts": plan.hosts,
        "groups": plan.groups,
        "payload": plan.payload,
        "inflight": 0 if plan.mode == "idle" else plan.inflight,
        **{name: value for name, value in asked.items() if value},
        "seconds": round(seconds, 3),
        "operations": operations + sum(each["late_operations"] for each in results),
        **_failures(results),
        **({"aborted": aborted} if aborted else {}),
        "per_second": round(per_second, 1),
        "latency_ms": _quantiles(latencies_of(results)),
        **({"by_operation": kinds} if (kinds := _by_operation(results)) else {}),
        "cpu_us_per_operation": round(cpu_s / operations * 1e6, 2) if operations and hosts else None,
        "cpu_percent_per_host": [round(100 * each["cpu_s"] / each["seconds"], 1) for each in hosts],
        "rss_mib_per_host": [round(each["rss_bytes"] / 2**20, 1) for each in hosts],
        "log_mib_per_host": [round(each["log_bytes"] / 2**20, 1) for each in hosts],
        "fdatasync_per_second": round(sum(each["syncs"] / each["seconds"] for each in hosts), 1)
        if hosts
        else None,
    }
    if plan.rate and has_missed(plan.rate * seconds, per_second * seconds + aborted):
        found["rate_missed"] = True
    if plan.clients:
        found["busy_percent_per_client"] = [round(100 * each["busy"], 1) for each in results]
    return found


def has_missed(asked: float, reached: float) -> bool:
    """Of numbers of operations. Arrivals are random, so a short run may lack three standard deviations."""
    return reached < RATE_SHARE_MIN * asked - 3 * sqrt(asked)


def _quantiles(latencies: Latencies) -> dict[str, float | None]:
    fractions = {"p50": 0.5, "p99": 0.99, "p999": 0.999, "max": 1.0}
    if latencies.total() < P999_SAMPLES_MIN:
        del fractions["p999"]
    return {name: quantile_ms(latencies, fraction) for name, fraction in fractions.items()}


def _failures(results: Sequence[Result]) -> dict[str, Any]:
    errors = sum((Counter(each["errors"]) for each in results), Counter[str]())
    details = {
        "failed_by_kind": dict(errors.most_common()),
        "failure_examples": {kind: text for each in results for kind, text in each["examples"].items()},
        "failed_in_warmup": sum(each["earlier_failures"] for each in results),
        "unfinished": sum(each >= UNFINISHED_S for result in results for each in result.get("waiting_s", ())),
    }
    return {"failed": errors.total(), **{name: value for name, value in details.items() if value}}


def _by_operation(results: Sequence[Result]) -> dict[str, Any]:
    """Of a workload with several kinds of operations: how many there were, and how long they took."""
    found = {}
    for name in sorted({name for each in results for name in each["named"]}):
        latencies = merged(each["named"].get(name, ()) for each in results)
        quantiles = {f"{which}_ms": value for which, value in _quantiles(latencies).items()}
        found[name] = {"operations": latencies.total(), **quantiles}
    return found


def record_of(
    found: dict[str, Any], results: Sequence[Result], start: float, step: float, events: list[dict[str, Any]]
) -> dict[str, Any]:
    """What a report has of a run's load. `found` is its `summary`, and `start` is by perf_counter."""
    load = load_curves(results, start, step)
    more = {"failed_over_time": _periods(load), "faults": events}
    found |= {name: value for name, value in more.items() if value}
    if warnings := [*warnings_of(found), *found.get("warnings", ())]:
        found["warnings"] = warnings
    return {"summary": found, "load": load, "events": events, "histogram": histogram(latencies_of(results))}


def _periods(load: Mapping[str, Any]) -> list[dict[str, float]]:
    """The steps of a run in which operations failed."""
    steps = zip([0.0, *load["t"]], load["t"], load["failed"], strict=False)
    return [{"from_s": start, "to_s": end, "failed": failed} for start, end, failed in steps if failed]


def warnings_of(found: Mapping[str, Any]) -> list[str]:
    """What a reader must know before trusting the figures of a `summary`."""
    warnings = []
    if failed := found["failed"]:
        started = failed + found["operations"] + found.get("aborted", 0)
        warnings.append(f"{failed:,} of {count(started, 'operation')} failed, and are not in the latencies")
    if earlier := found.get("failed_in_warmup"):
        warnings.append(f"{count(earlier, 'operation')} failed during the warm-up")
    if unfinished := found.get("unfinished"):
        warnings.append(
            f"{count(unfinished, 'operation')} had waited for over {UNFINISHED_S:g} s when the run ended, "
            "and are not in the latencies"
        )
    if aborted := found.get("aborted"):
        warnings.append(f"{count(aborted, 'proposal')} aborted, and do not count as writes")
    if found.get("rate_missed"):
        reached = f"{found['per_second']:,.0f} of {found['rate']:,g} operations/s"
        warnings.append(f"the run missed its rate: it reached {reached}")
    if (busy := max(found.get("busy_percent_per_client", [0]))) > 100 * BUSY_MAX:
        warnings.append(
            f"the load generator was the limit: a client process was busy {busy:.0f}% of the time. "
            "Raise --clients, or run it on a machine with free cores"
        )
    return warnings
