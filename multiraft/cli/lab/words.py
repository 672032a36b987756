"""How a report says figures and settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from multiraft.cli.lab.bench_config import WORKLOAD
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
    WORKLOAD: "calls",
    **{f"{MODE}{name}": f"operations of YCSB {name}" for name in WORKLOADS},
}

NAMES: Mapping[str, tuple[str, str, int]] = {
    "per_second": ("Throughput", "/s", 1),
    "failed": ("Failed", "operations", -1),
    "p50_ms": ("Latency, median", "ms", -1),
    "p99_ms": ("Latency, 99 %", "ms", -1),
    "p999_ms": ("Latency, 99.9 %", "ms", -1),
    "max_ms": ("Latency, longest", "ms", -1),
    "cpu_us_per_operation": ("CPU per operation", "µs", -1),
    "cpu_percent_max": ("CPU, busiest host", "% of a core", -1),
    "cpu_percent": ("CPU per host, mean", "% of a core", -1),
    "rss_mib": ("Memory per host", "MiB", -1),
    "log_mib": ("Log per host", "MiB", -1),
    "fdatasync_per_second": ("fdatasync", "/s", 0),
}
"""Of each figure: its name, its unit, and whether more (1) or less (-1) of it is better, or neither."""

PERIODS_MAX = 5
"""Of failures, that are listed one by one."""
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
    if abs(value) >= 100 or value == 0 or isinstance(value, int):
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
    failed = f", and {result['failed']:,} failed" if result["failed"] else ""
    return f"{digits(spread['per_second']['median'])} {OPERATIONS[result['mode']]} a second{failed}"


def highest_rate_words(verdict: Mapping[str, Any]) -> str:
    """`verdict` has the `limits`, the `highest_rate` that met them, and the ascending `rates_not_met`."""
    p99_ms, failures = verdict["limits"]["p99_ms"], verdict["limits"]["max_failures"]
    limits = [] if p99_ms is None else [f"a p99 of {p99_ms:g} ms"]
    limits += [] if failures is None else [f"a limit of {count(failures, 'failure')}"]
    if verdict["highest_rate"] is None:
        return f"No rate met {' and '.join(limits)}"
    said = f"The highest rate that met {' and '.join(limits)} is {verdict['highest_rate']:,g} a second"
    if not verdict["rates_not_met"]:
        return f"{said}, the highest that was tried"
    if (lowest := verdict["rates_not_met"][0]) < verdict["highest_rate"]:
        return f"{said}, but {lowest:,g} did not: measure for longer"
    return said


def outages(run: Mapping[str, Any]) -> list[str]:
    """A sentence on what each lost host has cost the callers, up to a second after its return."""
    load, events, said = run["load"], run["events"], []
    for lost, back in zip(events[::2], events[1::2], strict=False):
        steps = [place for place, at in enumerate(load["t"]) if lost["at"] <= at <= back["at"] + 1]
        times = [f"Host {lost['host']} {lost['what']} at {lost['at']:.1f} s"]
        times += [f"restarted at {back['restarted_at']:.1f} s"] if "restarted_at" in back else []
        times.append(f"{'still away' if back['what'] == 'still away' else 'back'} at {back['at']:.1f} s")
        costs = ""
        if steps:
            longest = max(filter(None, (load["max"][place] for place in steps)), default=None)
            failed = sum(load["failed"][place] for place in steps)
            costs = (
                f": at worst {digits(min(load['per_second'][place] for place in steps))} operations a second;"
                f" {failed:,} failed"
            ) + (
                f"; {'of the others, ' * bool(failed)}the longest wait was {digits(longest)} ms"
                if longest
                else ""
            )
        said.append(f"{', '.join(times)}{costs}.")
    return said


def failure_periods(result: Mapping[str, Any]) -> str:
    """When operations failed. Neighbouring steps are one period."""
    periods: list[dict[str, float]] = []
    for step in result["failed_over_time"]:
        if periods and periods[-1]["to_s"] == step["from_s"]:
            periods[-1] |= {"to_s": step["to_s"], "failed": periods[-1]["failed"] + step["failed"]}
        else:
            periods.append(dict(step))
    form = "{failed:,} from {from_s:.1f} to {to_s:.1f} s"
    if len(periods) <= PERIODS_MAX:
        return ", ".join(map(form.format_map, periods))
    most = form.format_map(max(periods, key=lambda each: each["failed"]))
    return f"on and off from {periods[0]['from_s']:.1f} to {periods[-1]['to_s']:.1f} s, with {most}"


def explained(point: Mapping[str, Any]) -> str:
    """What stands behind the headline."""
    result, spread = point["result"], point["spread"]
    where = f"{count(result['hosts'], 'host')} on one machine, {count(result['groups'], 'group')}"
    if "connect" in result:
        where = f"A running cluster of {count(result['hosts'], 'host')} at {', '.join(result['connect'])}"
    elif not result["groups"]:
        where = f"{count(result['hosts'], 'host')} on one machine"
    if "clients" in result:
        where += (
            f", {result.get('workload', 'load')} from {count(result['clients'], 'client')} over the network"
        )
    elif result["mode"] != "idle":
        where += ", load from inside the hosts"
    if "age" in result:
        where += f", aged by {count(result['age'], 'call' if 'workload' in result else 'write')}"
    if result["mode"] == "idle":
        return f"{where}, measured after all of them became idle."
    durable = ""
    if result["mode"].startswith(MODE):
        about = WORKLOADS[result["mode"].removeprefix(MODE)].about
        where += f", {count(result['records'], 'record')} of {count(result['payload'], 'byte')}, {about}"
    if result["mode"] not in {"read", "lease-read", f"{MODE}C", WORKLOAD}:
        durable = " A write counts once a majority of the hosts has it on disk (fdatasync)."
    waited = ""
    if "p50_ms" in spread:
        half, most = digits(spread["p50_ms"]["median"]), digits(spread["p99_ms"]["median"])
        waited = f" Latency was {half} ms at p50 and {most} ms at p99."
    come = f", {result['rate']:,g} a second asked for, at random moments" if "rate" in result else ""
    come = come or f", {result['inflight']:,} operations outstanding at any time"
    lost = " A host was lost during the run." if "faults" in result else ""
    return f"{where}{come}.{lost}{waited}{durable}"


def plan_name(result: Mapping[str, Any]) -> str:
    """What tells a plan of a sweep from the others."""
    workload = [f"YCSB {result['mode'].removeprefix(MODE)}"] if result["mode"].startswith(MODE) else []
    parts = [*workload, *([f"{result['rate']:,g} a second"] if "rate" in result else [])]
    parts += [count(result["groups"], "group")] if result["groups"] else []
    if result["mode"] != "idle":
        parts += [] if "workload" in result else [count(result["payload"], "byte")]
        parts.append(f"{'at most ' * ('rate' in result)}{result['inflight']:,} in flight")
    return ", ".join(parts)
