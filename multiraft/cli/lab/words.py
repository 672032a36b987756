"""How a report says figures and settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from multiraft.cli.lab.ycsb import MODE, WORKLOADS
from multiraft.counts import count

OPERATIONS = {
    "write": "writes",
    "callback-write": "writes with callbacks",
    "read": "reads",
    "lease-read": "lease reads",
    "put": "puts",
    "transfer": "transfers",
    "hot-key": "transactions on one key",
    "mixed": "operations",
    **{f"{MODE}{name}": f"operations of YCSB {name}" for name in WORKLOADS},
}

NAMES: Mapping[str, tuple[str, str, int]] = {
    "per_second": ("Throughput", "/s", 1),
    "p50_ms": ("Latency, median", "ms", -1),
    "p99_ms": ("Latency, 99 %", "ms", -1),
    "max_ms": ("Latency, longest", "ms", -1),
    "cpu_us_per_operation": ("CPU per operation", "µs", -1),
    "cpu_percent": ("CPU per host", "% of a core", -1),
    "rss_mib": ("Memory per host", "MiB", -1),
    "log_mib": ("Log per host", "MiB", -1),
    "fdatasync_per_second": ("fdatasync", "/s", 0),
}
"""Of each figure: its name, its unit, and whether more (1) or less (-1) of it is better, or neither."""

OTHERS_MATTER = 0.1
"""Of all processors: from this share on, what else ran on the machine has changed the figures."""


def taken_by_others(document: Mapping[str, Any]) -> float:
    """Processors that other programs took during a run of a report; 0: too few to matter."""
    runs = [run for point in document["points"] for run in point["runs"]]
    runs += document["fit"]["steps"] if document["fit"] else []
    taken: float = max((run["others"] for run in runs), default=0.0)
    return taken if taken >= OTHERS_MATTER * document["machine"]["cores"] else 0.0


def digits(value: float | None) -> str:
    """Three significant digits, or all before the point."""
    if value is None:
        return "-"
    if abs(value) >= 100 or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def titled(name: str) -> str:
    """A figure's name and unit, as a heading."""
    title, unit, _ = NAMES[name]
    return f"{title}, {'per second' if unit == '/s' else unit}"


def with_unit(name: str, value: float | None) -> str:
    unit = NAMES[name][1]
    return digits(value) + ("" if unit == "/s" else " ") + unit


def headline(point: Mapping[str, Any]) -> str:
    """What the runs of a plan say in one sentence."""
    result, spread = point["result"], point["spread"]
    if result["mode"] == "idle":
        cpu, memory = digits(spread["cpu_percent"]["median"]), digits(spread["rss_mib"]["median"])
        groups = count(result["groups"], "idle group")
        return f"{groups} cost {cpu} % of a core and {memory} MiB on each host"
    return f"{digits(spread['per_second']['median'])} {OPERATIONS[result['mode']]} a second"


def explained(point: Mapping[str, Any]) -> str:
    """What stands behind the headline."""
    result, spread = point["result"], point["spread"]
    where = f"{count(result['hosts'], 'host')} on one machine, {count(result['groups'], 'group')}"
    if "age" in result:
        where += f", aged by {count(result['age'], 'write')}"
    if result["mode"] == "idle":
        return f"{where}, measured after all of them became idle."
    durable = ""
    if result["mode"].startswith(MODE):
        about = WORKLOADS[result["mode"].removeprefix(MODE)].about
        where += f", {count(result['records'], 'record')} of {count(result['payload'], 'byte')}, {about}"
    if result["mode"] not in {"read", "lease-read", f"{MODE}C"}:
        durable = " A write counts once a majority of the hosts has it on disk (fdatasync)."
    waited = ""
    if "p50_ms" in spread:
        half, most = digits(spread["p50_ms"]["median"]), digits(spread["p99_ms"]["median"])
        waited = f" Latency was {half} ms at p50 and {most} ms at p99."
    come = f", {result['rate']:,g} a second asked for, at random moments" if "rate" in result else ""
    come = come or f", {result['inflight']:,} operations outstanding at any time"
    return f"{where}{come}.{waited}{durable}"


def plan_name(result: Mapping[str, Any]) -> str:
    """What tells a plan of a sweep from the others."""
    workload = [f"YCSB {result['mode'].removeprefix(MODE)}"] if result["mode"].startswith(MODE) else []
    parts = [*workload, count(result["groups"], "group")]
    if result["mode"] != "idle":
        parts += [count(result["payload"], "byte"), f"{result['inflight']:,} in flight"]
    return ", ".join(parts)
