"""`multiraft bench`: how fast, how late, at what cost. The hosts are processes (bench_host.py).

Here are the options and what is printed; the package `lab` does the work.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from math import isfinite
from typing import Any

import click
from click.core import ParameterSource

from multiraft.cli.interrupt import run_async
from multiraft.cli.lab.bench_config import TRANSACTION_MODES, host_config
from multiraft.cli.lab.faults import Faults
from multiraft.cli.lab.fit import COLUMNS, rows
from multiraft.cli.lab.fit import fit as find_fit
from multiraft.cli.lab.fit_page import fit_words
from multiraft.cli.lab.report import check_place, document_of, read_report, write_report
from multiraft.cli.lab.run import Plan
from multiraft.cli.lab.sweep import SWEPT, Numbers, Workloads, Writes, measure_all
from multiraft.cli.lab.ycsb import MODE
from multiraft.cli.output import print_facts, print_json, print_table, progress
from multiraft.cli.settings import settings_option
from multiraft.compiled import BUILD
from multiraft.counts import count

RECORD_BYTES = 1000
"""Size of YCSB's records: ten fields of a hundred bytes."""
MODES = ("write", "callback-write", "read", "lease-read", "mixed", "idle", *TRANSACTION_MODES)
FIT_TAKES = (
    "fit",
    "hosts",
    "groups",
    "age",
    "seconds",
    "settings",
    "report",
    "compare",
    "data_dir",
    "as_json",
)
FIT_LOAD_TAKES = ("rate", "p99_ms", "payload", "inflight", "warmup", "forwarded")
OTHERS_MATTER = 0.2
"""Processors taken by other programs above which a line says so."""


@click.command("bench")
@click.option(
    "--hosts", type=click.IntRange(1, 99), default=3, show_default=True, help="Number of host processes."
)
@click.option(
    "--groups", type=Numbers(1), default="48", show_default=True, help="Number of groups, each on all hosts."
)
@click.option(
    "--payload",
    type=Numbers(0, sizes=True),
    default="16",
    show_default=True,
    help="Proposal size, such as 100 or 4KiB.",
)
@click.option(
    "--inflight",
    type=Numbers(1),
    default="1024",
    show_default=True,
    help="Total operations in flight; an upper limit with --rate.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0, min_open=True),
    help="Open-loop load: operations per second, at random intervals. Default: closed loop.",
)
@click.option("--machines", metavar="MODULE:NAME", help="Your state machine factory, as for open_cluster.")
@click.option(
    "--proposal",
    metavar="MODULE:NAME",
    help="Your function that returns the bytes of proposal number n. Replaces --payload.",
)
@click.option("--forwarded", is_flag=True, help="Start operations on hosts that do not lead the group.")
@click.option(
    "--seconds",
    type=click.FloatRange(0, min_open=True),
    default=10.0,
    show_default=True,
    help="Duration of the measurement.",
)
@click.option(
    "--warmup",
    type=click.FloatRange(0),
    default=3.0,
    show_default=True,
    help="Seconds of load before measuring.",
)
@click.option(
    "--age",
    type=Writes(),
    default=0,
    help="First make this many writes in total, such as 10M, to measure hosts in their steady state.",
)
@click.option("--mode", type=click.Choice(MODES), default="write", show_default=True)
@click.option(
    "--ycsb",
    type=Workloads(),
    help="Run YCSB workloads on the key-value store, such as A or ABCDEF. Replaces --mode.",
)
@click.option(
    "--records",
    type=click.IntRange(1, 100_000_000),
    default=10_000,
    show_default=True,
    help="Records to load before a YCSB workload; keys for --mode put and transfer.",
)
@click.option(
    "--runs",
    type=click.IntRange(1, 99),
    default=1,
    show_default=True,
    help="Number of runs; the median is reported.",
)
@click.option("--kill-at", type=click.FloatRange(0), help="Kill the last host at this second.")
@click.option("--pause-at", type=click.FloatRange(0), help="Pause the last host at this second.")
@click.option(
    "--away",
    type=click.FloatRange(0, min_open=True),
    default=3.0,
    show_default=True,
    help="Seconds until the killed or paused host returns.",
)
@click.option(
    "--fit", is_flag=True, help="Estimate how many groups fit this machine; --groups lists the counts to try."
)
@click.option(
    "--p99-ms",
    type=click.FloatRange(0, min_open=True),
    help="With --fit and --rate: the p99 latency to keep.",
)
@click.option("--report", metavar="FILE.html", help="Write a self-contained HTML report with charts.")
@click.option(
    "--compare",
    multiple=True,
    metavar="OLD.html",
    help="Include an earlier report for comparison. Repeatable.",
)
@click.option(
    "--data-dir", help="Parent of the hosts' data directories. Default: a temporary directory on disk."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object as the last line.")
@settings_option
@click.option("--detail", is_flag=True, hidden=True, help="Add each host's counters to the JSON.")
def command(
    runs: int,
    report: str | None,
    compare: Sequence[str],
    data_dir: str | None,
    as_json: bool,
    detail: bool,
    fit: bool,
    p99_ms: float | None,
    **asked: Any,
) -> None:
    """Measure throughput, latency, CPU and memory on this machine.

    Each host is a process with real sockets, files and fdatasync. Operations start inside the host that leads
    the group. With --rate they start on schedule even if earlier ones are pending, and latency counts from
    the scheduled time. CPU is given in percent of one core.

    Mode write awaits Group.propose in a task per write in flight. Mode callback-write uses
    Group.start_proposal, without those tasks.

    With --ycsb, clients inside each host use the key-value store. Records have 1,000 bytes unless --payload
    is set.

    Three modes also use the store: put writes single keys, transfer changes two keys of different ranges
    atomically, and hot-key reads and increments one key in a transaction. In these modes the host of
    --kill-at runs clients too.

    --groups, --payload and --inflight accept lists, such as --groups 10,100,1000.

    \b
      multiraft bench --groups 1000 --seconds 10
      multiraft bench --groups 5000 --age 10M --rate 500
      multiraft bench --rate 5000 --report report.html
      multiraft bench --machines app:machines --proposal app:payload --fit --rate 500 --p99-ms 50
    """
    if p99_ms is not None and not (fit and asked["rate"] and isfinite(p99_ms)):
        raise click.UsageError("--p99-ms needs a number, --fit and --rate")
    if fit:
        _check_fits_fit(is_loaded=p99_ms is not None)
        asked["mode"] = "idle" if p99_ms is None else "write"
    plans = _plans(asked)
    if compare and not report:
        raise click.UsageError("--compare needs --report")
    earlier = [read_report(path) for path in compare]
    if report:
        check_place(report)
    if fit:
        _fit(plans, p99_ms, report, earlier, data_dir, as_json=as_json)
        return
    points = run_async(lambda: measure_all(plans, runs, data_dir))
    if report:
        write_report(report, document_of(points, data_dir, None), earlier)
    results = [point.result() for point in points]
    if detail:
        for point, result in zip(points, results, strict=True):
            result["counters_per_host"] = point.median["counters"]
    if as_json:
        print_json(results[0] if len(results) == 1 else {"sweep": results})
    elif len(results) == 1:
        _print(results[0], points[0].median["others"])
    else:
        _print_sweep(plans, results)
        _print_others(run["others"] for point in points for run in point.runs)
    if report and not as_json:
        print(f"report: {report}")


def _plans(asked: dict[str, Any]) -> list[Plan]:
    """What is to be measured: a plan for each combination of values. Raises: UsageError, ConfigError."""
    modes = _modes(asked)
    _load_code(asked, modes)
    faults = Faults(asked.pop("kill_at"), asked.pop("pause_at"), asked.pop("away"))
    values = itertools.product(modes, *(asked.pop(name) for name in SWEPT))
    names = ("mode", *SWEPT)
    plans = [Plan(**asked, **dict(zip(names, each, strict=True)), faults=faults) for each in values]
    wanted = plans[0]
    if wanted.mode == "idle" and (wanted.rate or wanted.forwarded):
        raise click.UsageError("--rate and --forwarded need operations; mode idle has none")
    if wanted.forwarded and wanted.hosts == 1:
        raise click.UsageError("--forwarded needs more than one host")
    if faults and (wanted.mode == "idle" or wanted.hosts < 3):
        raise click.UsageError("--kill-at and --pause-at need operations and at least three hosts")
    if fault := faults.fault_in(wanted.seconds):
        raise click.UsageError(fault)
    host_config("checked", wanted.mode, wanted.settings)  # before anything is started
    return plans


def _modes(asked: dict[str, Any]) -> list[str]:
    """The modes to measure, checked against the other options. Raises: UsageError."""
    workloads, mode = asked.pop("ycsb"), asked.pop("mode")
    if not workloads and mode in TRANSACTION_MODES:
        if asked["forwarded"] or asked["records"] < max(asked["groups"]):
            raise click.UsageError(f"--mode {mode} needs as many --records as groups, and no --forwarded")
        return [mode]
    if not workloads:
        if _is_given("records"):
            raise click.UsageError("--records needs --ycsb")
        asked["records"] = 0
        return [mode]
    if _is_given("mode") or asked["forwarded"]:
        raise click.UsageError("--ycsb cannot be combined with --mode or --forwarded")
    if not _is_given("payload"):
        asked["payload"] = (RECORD_BYTES,)
    if asked["records"] < max(asked["groups"]):
        raise click.UsageError("--records must be at least the number of groups")
    return [f"{MODE}{each}" for each in workloads]


def _load_code(asked: dict[str, Any], modes: Sequence[str]) -> None:
    """Try the application's code before any host starts. Raises: UsageError, ConfigError."""
    machines, proposal = asked.pop("machines"), asked.pop("proposal")
    if machines is None and proposal is None:
        return
    from multiraft.cli.lab.machine_host import payload_of
    from multiraft.engine.host.factory import load_factory
    from multiraft.runtime.application import load_callable

    if modes[0] not in ("write", "callback-write", "idle"):
        raise click.UsageError("--machines and --proposal need --mode write, callback-write or idle")
    if machines is not None:
        load_factory(machines, "--machines")
    if proposal is not None:
        if _is_given("payload"):
            raise click.UsageError("--proposal cannot be combined with --payload")
        asked["payload"] = (len(payload_of(load_callable(proposal, "--proposal"), 0)),)
    asked["code"] = machines or "", proposal or ""


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def _check_fits_fit(*, is_loaded: bool) -> None:
    """Raises: UsageError, for options that `--fit` would ignore."""
    context = click.get_current_context()
    for name, value in context.params.items():
        option = f"--{name.replace('_', '-')}"
        if name in (*FIT_TAKES, "machines", "proposal") or not _is_given(name):
            continue
        if name not in FIT_LOAD_TAKES:
            raise click.UsageError(f"--fit cannot be combined with {option}")
        if not is_loaded and not (name == "payload" and context.params["age"]):
            raise click.UsageError(f"--fit cannot be combined with {option}, unless --p99-ms is given")
        if isinstance(value, tuple) and len(value) > 1:
            raise click.UsageError(f"--fit takes only one value of {option}")


def _fit(
    plans: Sequence[Plan],
    p99_ms: float | None,
    report: str | None,
    earlier: Sequence[dict[str, Any]],
    data_dir: str | None,
    *,
    as_json: bool,
) -> None:
    """Measure how many groups fit, and say it."""
    sizes = [plan.groups for plan in plans] if _is_given("groups") else []

    async def measure() -> dict[str, Any]:
        with progress() as shown:
            return await find_fit(plans[0], sizes, p99_ms, data_dir, shown)

    found = run_async(measure)
    if report:
        write_report(report, document_of([], data_dir, found), earlier)
    if as_json:
        print_json({name: value for name, value in found.items() if name != "footprint"})
        return
    print_table(
        "multiraft bench --fit",
        [COLUMNS[name] for name in COLUMNS if name in found["steps"][0]],
        rows(found["steps"]),
    )
    print("{}. {}".format(*fit_words(found)))
    _print_others(step["others"] for step in found["steps"])
    if report:
        print(f"report: {report}")


def _print(result: dict[str, Any], others: float) -> None:
    latency = result["latency_ms"]
    facts: dict[str, object] = {
        "build": BUILD,
        "hosts, groups": f"{result['hosts']}, {result['groups']}",
        **{name: result[name] for name in ("machines", "proposal") if name in result},
        **({"aged by": count(result["age"], "write")} if "age" in result else {}),
        "measured": f"{result['seconds']:.1f} s",
    }
    if result["mode"] != "idle":
        if "rate" in result:
            facts["started"] = f"{result['rate']:,g} per second, at random intervals"
        facts |= {
            "payload, in flight": f"{result['payload']} B, {result['inflight']}",
            "operations": f"{result['operations']:,}",
            "throughput": f"{result['per_second']:,.0f} operations/s",
        }
        if latency["p50"] is not None:
            facts["latency"] = "p50 {p50} ms, p99 {p99} ms, max {max} ms".format_map(latency)
        if result["cpu_us_per_operation"] is not None:
            facts["CPU, all hosts"] = f"{result['cpu_us_per_operation']} µs per operation"
    for name, taken in result.get("by_operation", {}).items():
        facts[name] = f"{taken['operations']:,}, p50 {taken['p50_ms']} ms, p99 {taken['p99_ms']} ms"
    facts |= {
        "CPU per host": ", ".join(f"{each:g} %" for each in result["cpu_percent_per_host"]),
        "memory per host": ", ".join(f"{each:g} MiB" for each in result["rss_mib_per_host"]),
        "log per host": ", ".join(f"{each:g} MiB" for each in result["log_mib_per_host"]),
        "fdatasync": f"{result['fdatasync_per_second']:,.0f}/s",
    }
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
    print_facts(f"multiraft bench --mode {result['mode']}", facts)


def _print_others(taken: Iterable[float]) -> None:
    """A warning below a table, if other programs were at work during one of its measurements."""
    if (most := max(taken)) >= OTHERS_MATTER:
        print(f"Other programs used up to {most:.1f} processors: stop them and measure again.")


def _print_sweep(plans: Sequence[Plan], results: Sequence[dict[str, Any]]) -> None:
    """A row for each plan."""
    varied = [name for name in ("mode", *SWEPT) if len({getattr(plan, name) for plan in plans}) > 1]
    columns = [
        *varied,
        "operations/s",
        "p50 ms",
        "p99 ms",
        "µs per operation",
        "CPU % per host",
        "MiB per host",
        "log MiB",
    ]
    rows = [
        [
            *(getattr(plan, name) for name in varied),
            f"{result['per_second']:,.0f}",
            result["latency_ms"]["p50"],
            result["latency_ms"]["p99"],
            result["cpu_us_per_operation"],
            round(sum(result["cpu_percent_per_host"]) / plan.hosts, 1),
            round(sum(result["rss_mib_per_host"]) / plan.hosts, 1),
            round(sum(result["log_mib_per_host"]) / plan.hosts, 1),
        ]
        for plan, result in zip(plans, results, strict=True)
    ]
    print_table("multiraft bench", columns, rows)
