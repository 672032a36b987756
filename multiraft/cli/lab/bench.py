"""`multiraft bench`: how fast, how late, at what cost.

Here are the options. options.py makes plans of them, and text.py prints the results.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite
from typing import Any

import attrs
import click

from multiraft.cli.exits import DONE, FAILED
from multiraft.cli.interrupt import run_async
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.fit import COLUMNS, rows
from multiraft.cli.lab.fit import fit as find_fit
from multiraft.cli.lab.fit_page import fit_words
from multiraft.cli.lab.limits import Limits
from multiraft.cli.lab.options import check_fits_fit, is_given, plans_of
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.report import check_place, document_of, read_report, write_report
from multiraft.cli.lab.sweep import Numbers, Point, Rates, Workloads, Writes, measure_all
from multiraft.cli.lab.text import named, print_others, print_results
from multiraft.cli.lab.words import highest_rate_words
from multiraft.cli.output import print_json, print_table, progress
from multiraft.cli.settings import settings_option
from multiraft.logs import tell

MODES = ("write", "callback-write", "read", "lease-read", "mixed", "idle", *TRANSACTION_MODES)


@click.command("bench")
@click.option("--connect", metavar="HOST:PORT,...", help="Load a running cluster at these HTTP addresses.")
@click.option(
    "--served", is_flag=True, help="Start hosts as `multiraft serve` does, and load them as clients do."
)
@click.option(
    "--workload",
    metavar="MODULE:NAME",
    help="With --connect or --served: your `async def call(client, n)`. Replaces --mode.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 256),
    default=1,
    show_default=True,
    help="With --connect or --served: number of client processes.",
)
@click.option(
    "--hosts", type=click.IntRange(1, 99), default=3, show_default=True, help="Number of host processes."
)
@click.option(
    "--groups", type=Numbers(0), default="48", show_default=True, help="Number of groups, each on all hosts."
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
    type=Rates(),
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
    help="Duration of the measurement. With --served, the default counts from the end of the last fault.",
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
@click.option(
    "--mode", type=click.Choice(MODES), default="write", help="Default: write; with --connect, put."
)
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
    help="Exit with 1 if the p99 latency is higher. With --fit and --rate: the p99 latency to keep.",
)
@click.option("--max-failures", type=click.IntRange(0), help="Exit with 1 if more operations fail in a run.")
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
@click.option(
    "--token-file",
    envvar="MULTIRAFT_TOKEN_FILE",
    metavar="FILE",
    help="With --connect: file with a token of the role data, or kv.http_token.",
)
@click.option("--cert", metavar="FILE", help="With --connect: client certificate for mutual TLS (PEM).")
@click.option("--key", metavar="FILE", help="Private key of the client certificate (PEM).")
@click.option("--ca", metavar="FILE", help="CA that issued the hosts' certificates (PEM).")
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
    max_failures: int | None,
    **asked: Any,
) -> int:
    """Measure throughput, latency, failures, CPU and memory.

    To size a service, use --connect or --served: their load goes through the ordinary client. With --connect,
    built-in loads write only under a prefix of their own, and delete it at the end.

    Otherwise this measures the engine alone, and operations start inside the host that leads the group. Each
    host is a process with real sockets, files and fdatasync.

    With --rate, operations start on schedule even if earlier ones are pending, and latency counts from the
    scheduled time. Failed operations are counted, and are not in the latencies. CPU is in percent of a core.

    Mode write awaits Group.propose in a task per write in flight. Mode callback-write uses
    Group.start_proposal, without those tasks.

    --ycsb uses the key-value store. Records have 1,000 bytes unless --payload is set.

    Three modes also use the store: put writes single keys, transfer changes two keys of different ranges
    atomically, and hot-key reads and increments one key in a transaction. From inside, the host of
    --kill-at makes these calls too.

    --groups, --payload, --inflight and --rate accept lists, such as --groups 10,100,1000.

    \b
      multiraft bench --connect 127.0.0.1:8001 --mode put --rate 2000 --report real.html
      multiraft bench --connect 127.0.0.1:8001 --workload app:call --rate 500,1000,2000 --p99-ms 50
      multiraft bench --served --machines app:machines --workload app:call --groups 5000 --kill-at 5
      multiraft bench --groups 1000 --seconds 10
      multiraft bench --groups 5000 --age 10M --rate 500
      multiraft bench --machines app:machines --proposal app:payload --fit --rate 500 --p99-ms 50
    """
    if p99_ms is not None and not (isfinite(p99_ms) and (asked["rate"] or not fit)):
        raise click.UsageError("--p99-ms needs a number, and with --fit also --rate")
    limits = Limits(p99_ms, max_failures)
    if limits and asked["mode"] == "idle":
        raise click.UsageError("--p99-ms and --max-failures need operations; mode idle has none")
    if fit:
        check_fits_fit(is_loaded=p99_ms is not None)
        asked["mode"] = "idle" if p99_ms is None else "write"
    plans = plans_of(asked)
    if compare and not report:
        raise click.UsageError("--compare needs --report")
    earlier = [read_report(path) for path in compare]
    if report:
        check_place(report)
    if fit:
        _fit(plans, p99_ms, report, earlier, data_dir, as_json=as_json)
        return DONE
    points = run_async(lambda: measure_all(plans, runs, data_dir))
    results = [point.result() for point in points]
    for point, result in zip(points, results, strict=True):
        if limits:
            result["limits_exceeded"] = limits.exceeded(point)
        if detail:
            result["counters_per_host"] = point.median["counters"]
    verdict = _verdict(plans, points, limits)
    if report:
        write_report(report, document_of(points, results, data_dir) | verdict, earlier)
    if as_json:
        for text in named(points, results, "warnings"):
            tell(f"multiraft: warning: {text}")
        print_json(results[0] if len(plans) == 1 else {"sweep": results, **verdict})
    else:
        print_results(points, results)
        if "highest_rate" in verdict:
            print(f"{highest_rate_words(verdict)}.")
        if report:
            print(f"report: {report}", flush=True)
    errors = [*named(points, results, "errors"), *named(points, results, "limits_exceeded")]
    for text in errors:
        tell(f"multiraft: error: {text}")
    return FAILED if errors else DONE


def _verdict(plans: Sequence[Plan], points: Sequence[Point], limits: Limits) -> dict[str, Any]:
    """What the limits say of a list of rates."""
    if not limits or len({plan.rate for plan in plans}) == 1:
        return {}
    return {
        "limits": attrs.asdict(limits),
        "highest_rate": limits.highest_rate(points),
        "rates_not_met": limits.rates_not_met(points),
    }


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
    sizes = [plan.groups for plan in plans] if is_given("groups") else []

    async def measure() -> dict[str, Any]:
        with progress() as shown:
            return await find_fit(plans[0], sizes, p99_ms, data_dir, shown)

    found = run_async(measure)
    if report:
        write_report(report, document_of([], [], data_dir, found), earlier)
    if as_json:
        print_json({name: value for name, value in found.items() if name != "footprint"})
        return
    print_table(
        "multiraft bench --fit",
        [COLUMNS[name] for name in COLUMNS if name in found["steps"][0]],
        rows(found["steps"]),
    )
    print("{}. {}".format(*fit_words(found)))
    print_others(step["others"] for step in found["steps"])
    if report:
        print(f"report: {report}")
