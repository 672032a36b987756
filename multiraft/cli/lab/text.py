"""The results of `multiraft bench` as text."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from multiraft.cli.lab.sweep import FIGURES, SWEPT, Point
from multiraft.cli.lab.words import failure_periods, outages
from multiraft.cli.output import print_facts, print_table
from multiraft.compiled import BUILD
from multiraft.counts import count

OTHERS_MATTER = 0.2
"""Processors taken by other programs above which a line says so."""

Results = Sequence[dict[str, Any]]


def print_results(points: Sequence[Point], results: Results) -> None:
    if len(results) == 1:
        _print(results[0], points[0].median["others"])
    else:
        _print_sweep(points, results)
        print_others(run["others"] for point in points for run in point.runs)
    for point in points:
        for text in outages(point.median):
            print(_label(points, point) + text)
    for text in named(points, results, "warnings"):
        print(f"Warning: {text}.", flush=True)


def _varied(points: Sequence[Point]) -> list[str]:
    return [name for name in ("mode", *SWEPT) if len({getattr(each.plan, name) for each in points}) > 1]


def _setting(point: Point, name: str) -> str:
    value = getattr(point.plan, name)
    return f"{value:g}" if isinstance(value, float) else str(value)


def _label(points: Sequence[Point], point: Point) -> str:
    """What tells a plan from the others, to begin a line with."""
    label = ", ".join(f"{name} {_setting(point, name)}" for name in _varied(points))
    return label and f"{label}: "


def named(points: Sequence[Point], results: Results, field: str) -> list[str]:
    """The texts in a field of all results, each with the name of its plan."""
    pairs = zip(points, results, strict=True)
    return [_label(points, point) + text for point, result in pairs for text in result.get(field, ())]


def _failures(result: Mapping[str, Any]) -> dict[str, str]:
    if not result["failed"]:
        return {}
    examples = result["failure_examples"]
    return {
        **{
            f"failed with {kind}": f"{failed:,}" + (f", such as: {examples[kind]}" if examples[kind] else "")
            for kind, failed in result["failed_by_kind"].items()
        },
        "failed when": failure_periods(result),
    }


def _latency(figures: Mapping[str, Any], suffix: str = "") -> str:
    names = {"p50": "p50", "p99": "p99", "p999": "p99.9", "max": "max"}
    return ", ".join(
        f"{shown} {figures[name + suffix]:g} ms" for name, shown in names.items() if name + suffix in figures
    )


def _print(result: dict[str, Any], others: float) -> None:
    latency = result["latency_ms"]
    facts: dict[str, object] = {
        "build": BUILD,
        **({"connected to": ", ".join(result["connect"])} if "connect" in result else {}),
        "hosts, groups": f"{result['hosts']}, {result['groups'] or 'created by the workload'}",
        **{name: result[name] for name in ("machines", "proposal", "workload") if name in result},
        **(
            {"aged by": count(result["age"], "call" if "workload" in result else "write")}
            if "age" in result
            else {}
        ),
        "measured": f"{result['seconds']:.1f} s",
    }
    if result["mode"] != "idle":
        if "rate" in result:
            facts["started"] = f"{result['rate']:,g} per second, at random intervals"
        if "workload" in result:
            facts["in flight"] = f"{'at most ' * ('rate' in result)}{result['inflight']}"
        else:
            facts["payload, in flight"] = f"{result['payload']} B, {result['inflight']}"
        facts |= {
            "operations": f"{result['operations']:,}",
            "failed": f"{result['failed']:,}",
            **_failures(result),
            "throughput": f"{result['per_second']:,.0f} operations/s",
        }
        if latency["p50"] is not None:
            facts["latency"] = _latency(latency)
        if result["cpu_us_per_operation"] is not None:
            facts["CPU, all hosts"] = f"{result['cpu_us_per_operation']} µs per operation"
    for name, taken in result.get("by_operation", {}).items():
        # A workload may call its operations anything, such as "failed".
        title = f"call {name!r}" if "workload" in result else name
        facts[title] = f"{taken['operations']:,}, {_latency(taken, '_ms')}"
    if result["cpu_percent_per_host"]:
        facts |= {
            **({"hosts by name": ", ".join(result["host_names"])} if "connect" in result else {}),
            "CPU per host": ", ".join(f"{each:g} %" for each in result["cpu_percent_per_host"]),
            "memory per host": ", ".join(f"{each:g} MiB" for each in result["rss_mib_per_host"]),
            "log per host": ", ".join(f"{each:g} MiB" for each in result["log_mib_per_host"]),
            "fdatasync": f"{result['fdatasync_per_second']:,.0f}/s",
        }
    if result.get("leaders_per_host"):
        facts["leaders per host"] = ", ".join(f"{each:,}" for each in result["leaders_per_host"])
    if "clients" in result:
        facts["clients busy"] = ", ".join(f"{each:g} %" for each in result["busy_percent_per_client"])
    if "faults" in result:
        events = [f"host {each['host']} {each['what']} at {each['at']:.1f} s" for each in result["faults"]]
        facts["faults"] = ", ".join(events)
    if "runs" in result:
        spread = result["spread"]
        name, unit = (
            ("cpu_percent", "% of a core") if result["mode"] == "idle" else ("per_second", "operations/s")
        )
        low, high = spread[name]["low"], spread[name]["high"]
        facts["the median run of"] = f"{len(result['runs'])}, which had {low:,.0f} to {high:,.0f} {unit}"
    if others >= OTHERS_MATTER:
        facts["other programs"] = f"{others:.1f} processors: stop them and measure again"
    print_facts(_title(result), facts)


def _title(result: Mapping[str, Any], *, with_mode: bool = True) -> str:
    target = {"served": " --served", "connected": " --connect"}.get(result.get("target", ""), "")
    load = f" --workload {result['workload']}" if "workload" in result else f" --mode {result['mode']}"
    return f"multiraft bench{target}{load * with_mode}"


def print_others(taken: Iterable[float]) -> None:
    """A warning below a table, if other programs were at work during one of its measurements."""
    if (most := max(taken)) >= OTHERS_MATTER:
        print(f"Other programs used up to {most:.1f} processors: stop them and measure again.")


def _print_sweep(points: Sequence[Point], results: Results) -> None:
    """A row for each plan, and the kinds of its failures below."""
    varied = _varied(points)
    figures = {
        "failed": "failed",
        "p50_ms": "p50 ms",
        "p99_ms": "p99 ms",
        "p999_ms": "p99.9 ms",
        "cpu_us_per_operation": "µs per operation",
        "cpu_percent": "CPU % per host",
        "cpu_percent_max": "busiest",
        "rss_mib": "MiB per host",
        "log_mib": "log MiB",
    }
    rows = [
        [
            *(_setting(point, name) for name in varied),
            f"{result['per_second']:,.0f}",
            *(FIGURES[name](result) for name in figures),
        ]
        for point, result in zip(points, results, strict=True)
    ]
    print_table(
        _title(results[0], with_mode="mode" not in varied), [*varied, "operations/s", *figures.values()], rows
    )
    for point, result in zip(points, results, strict=True):
        for name, text in _failures(result).items():
            print(f"{_label(points, point)}{name}: {text}")
