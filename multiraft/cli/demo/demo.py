"""`multiraft demo`: a cluster that runs itself. Hosts come, one dies, one leaves, and no write is lost."""

from __future__ import annotations

import statistics
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import attrs
import click
import trio
from click.core import ParameterSource

from multiraft.cli.deadline import deadline
from multiraft.cli.demo.bank import ACCOUNTS, BALANCE, Bank
from multiraft.cli.demo.changes import SETTINGS, STEP_TIMEOUT_S, Changes, timed
from multiraft.cli.demo.checks import busiest_leader, measure_failover, verify, wait_caught_up
from multiraft.cli.demo.cluster import Cluster, open_cluster
from multiraft.cli.demo.demo_view import View, viewing
from multiraft.cli.demo.engine import run_demo
from multiraft.cli.demo.workload import Ledger, Workload, unicode_names
from multiraft.cli.interrupt import run_async
from multiraft.cli.output import print_facts, print_json
from multiraft.cli.scratch import scratch_folder
from multiraft.cli.settings import Size
from multiraft.counts import count
from multiraft.runtime.rocksdb import require_rocksdb

BEGIN: Final = 3
"""Hosts that begin the cluster."""
JOIN: Final = 2
RANGES: Final = 30
ENGINE_GROUPS: Final = 2000
LOAD_S: Final = 10.0
START_TIMEOUT_S: Final = 60.0
COMPLAINTS_SHOWN: Final = 10
TICK_S: Final = 0.5


@attrs.frozen
class Failover:
    """The shorter scenario: fixed hosts and groups, and a host that is killed and restarted."""

    hosts: int
    seconds: float
    kill: bool


@attrs.define
class Report:
    """The numbers of a run."""

    started_s: float = 0.0
    loaded: int = 0
    load_s: float = 0.0
    joined_s: float = 0.0
    """Until two more hosts were in the cluster."""
    divided_s: float = 0.0
    """Until the one range had become as many as wanted, and each host had its share."""
    killed: str | None = None
    led_by_killed: int = 0
    gaps: list[float] = attrs.field(factory=list)
    repaired_s: float = 0.0
    """From the kill until every group had three copies again."""
    caught_up_s: float | None = None
    """From the restart of the killed host until it had caught up; only in a `Failover`."""
    drained: str | None = None
    drained_s: float = 0.0
    run_s: float = 0.0
    written: int = 0
    reads: int = 0
    unknown: int = 0
    transfers: int = 0
    audits: int = 0
    total: int = 0
    """Of all accounts, at the end."""
    verified: int = 0
    acknowledged: int = 0
    complaints: list[str] = attrs.field(factory=list)


@click.command("demo")
@click.option(
    "--engine", is_flag=True, help="Run thousands of groups of a plain state machine instead of the store."
)
@click.option(
    "--groups",
    type=click.IntRange(1, 10_000),
    help=f"Minimum number of ranges to split into. Default: {RANGES}; with --engine, {ENGINE_GROUPS:,}.",
)
@click.option(
    "--payload", type=Size(1), default=16, show_default=True, help="Value size, such as 100 or 4KiB."
)
@click.option("--hosts", type=click.IntRange(1, 9), help="Failover scenario: host processes. Default: 3.")
@click.option(
    "--seconds",
    type=click.FloatRange(0, min_open=True),
    help="Failover scenario and --engine: duration of the load. Default: 10.",
)
@click.option(
    "--kill-leader/--no-kill-leader",
    default=None,
    help="Failover scenario: kill and restart the busiest leader. Default: yes, with 3 or more hosts.",
)
@click.option(
    "--data-dir", help="Parent of the hosts' data directories. Default: a temporary directory on disk."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object as the last line.")
def command(
    engine: bool,
    groups: int | None,
    payload: int,
    hosts: int | None,
    seconds: float | None,
    kill_leader: bool | None,
    data_dir: str | None,
    as_json: bool,
) -> int:
    """Run a local cluster through failures, and verify every write.

    Three hosts load the Unicode character names into one range and serve reads and writes. Two more hosts
    join, and the range splits and rebalances. The busiest leader is then killed and its replicas are rebuilt,
    and another host is drained. Finally, every acknowledged write is read back through all hosts.
    Throughout, transactions move money between accounts in different ranges, and audits check the total.

    On a terminal the demo shows live progress and the address of the web UI.

    --hosts, --seconds or --[no-]kill-leader select a shorter failover scenario instead: hosts and groups are
    fixed, and the busiest leader is killed halfway through the load and restarted.

    --engine needs no RocksDB. Three hosts run 2,000 groups of a plain state machine, and one is killed under
    load and restarted. It prints the groups per host, the frames between idle hosts and the writes per sync,
    and verifies every acknowledged write on every host. It takes only --groups, --seconds and --data-dir.

    \b
      multiraft demo --engine
      multiraft demo --groups 500
      multiraft demo --hosts 5 --seconds 20
    """
    if engine:
        has_payload = click.get_current_context().get_parameter_source("payload") != ParameterSource.DEFAULT
        if has_payload or as_json or (hosts, kill_leader) != (None, None):
            raise click.UsageError("--engine takes only --groups, --seconds and --data-dir")
        run_async(lambda: run_demo(groups or ENGINE_GROUPS, seconds or LOAD_S, data_dir))
        return 0
    require_rocksdb(otherwise="`multiraft demo --engine` runs without it")
    groups = groups or RANGES
    failover = None
    if (hosts, seconds, kill_leader) != (None, None, None):
        hosts = hosts or BEGIN
        if kill_leader and hosts < 3:
            raise click.UsageError("--kill-leader needs three hosts: with fewer, no majority is left")
        failover = Failover(hosts, seconds or LOAD_S, hosts >= 3 and kill_leader is not False)
    report = run_async(lambda: _demo(groups, payload, data_dir, failover))
    for complaint in report.complaints[:COMPLAINTS_SHOWN]:
        print(f"multiraft: {complaint}", file=sys.stderr)
    if as_json:
        print_json({"hosts": hosts or BEGIN + JOIN, "groups": groups, "payload": payload} | _object(report))
    else:
        replicas = count(failover.hosts, "host") if failover else "three replicas each"
        facts = _failover_facts(report) if failover else _facts(report)
        print_facts(f"multiraft demo, {count(groups, 'group')}, {replicas}", facts)
        print(f"verified {report.verified} of {report.acknowledged} acknowledged writes")
    return 0 if _is_good(report) else 1


def _is_good(report: Report) -> bool:
    return report.verified == report.acknowledged and not report.complaints


async def _demo(groups: int, payload: int, data_dir: str | None, failover: Failover | None) -> Report:
    pairs = unicode_names()
    with scratch_folder("demo", data_dir) as folder, viewing() as view:
        hosts, begin, options = BEGIN + JOIN, BEGIN, []
        if failover:
            hosts = begin = failover.hosts
            await trio.Path(folder, "keys.txt").write_bytes(b"\n".join(key for key, _ in pairs))
            options = ["--groups", str(groups), "--sample", f"{folder}/keys.txt"]
        async with open_cluster(folder, hosts, begin=begin, options=options) as cluster:
            return await _Run(cluster, view).run(pairs, groups, payload, failover)


class _Run:
    """One demo, step by step."""

    def __init__(self, cluster: Cluster, view: View) -> None:
        self._cluster = cluster
        self._ledger = Ledger()
        self._report = Report()
        self._view = view
        view.names = {host.listen: host.name for host in cluster.hosts}
        self._changes = Changes(cluster)

    async def run(
        self, pairs: list[tuple[bytes, bytes]], groups: int, payload: int, failover: Failover | None
    ) -> Report:
        report, ledger, view = self._report, self._ledger, self._view
        workload = Workload(self._cluster, ledger)
        bank = Bank(self._cluster, ledger, [key for key, _ in pairs])
        initial = groups if failover else 1
        view.step(
            f"a cluster starts with {count(len(self._cluster.up), 'host')} and {count(initial, 'range')}"
        )
        with deadline(START_TIMEOUT_S + initial / 50, "every range to have a leader"):
            report.started_s = await timed(lambda: self._cluster.wait_leaders(initial))
        view.page = f"http://{self._changes.steady.http}/"
        async with self._watching():
            view.step("the names of Unicode's characters are loaded")
            with deadline(START_TIMEOUT_S, "the data set to be loaded"):
                report.load_s = await timed(lambda: workload.load(pairs))
                await bank.open()
            report.loaded = len(ledger.acknowledged)
            size = sum(len(key) + len(value) for key, value in pairs)
            async with trio.open_nursery() as nursery, trio.open_nursery() as banking:
                banking.start_soon(bank.run)
                nursery.start_soon(workload.run, [key for key, _ in pairs], payload)
                report.run_s = await timed(
                    lambda: self._fail_over(failover) if failover else self._happen(groups, size)
                )
                workload.stop()
                banking.cancel_scope.cancel()
            report.written = len(ledger.acknowledged) - report.loaded
            report.reads = ledger.reads
            view.page = ""  # it is about to go, and the last picture stays on the terminal
            view.step("every acknowledged write is read back")
            with deadline(STEP_TIMEOUT_S, "every write to be read back"):
                report.verified = await verify(self._cluster, ledger, view.verified)
                await bank.audit()
        report.transfers, report.audits, report.total = bank.transfers, bank.audits, bank.total
        report.acknowledged = len(ledger.acknowledged)
        report.unknown = len(ledger.unknown)
        report.complaints = ledger.complaints
        return report

    async def _happen(self, groups: int, size: int) -> None:
        """What becomes of the hosts, while clients read and write."""
        report, view, cluster, changes = self._report, self._view, self._cluster, self._changes
        joining = cluster.hosts[BEGIN:]
        view.step(f"{len(joining)} more hosts join")
        report.joined_s = await timed(lambda: changes.join(joining))
        view.step(f"the range splits under load into {groups}, which spread over all hosts")
        report.divided_s = await timed(lambda: changes.divide(groups, size))

        victim, led = await busiest_leader(cluster, besides=changes.steady)
        report.killed, report.led_by_killed = victim.name, len(led)
        view.step(f"{victim.name}, which leads {count(len(led), 'group')}, is killed permanently")
        killed_at = trio.current_time()
        report.gaps = await changes.lose(victim, led)
        report.repaired_s = trio.current_time() - killed_at

        leaving = cluster.up[-1]
        report.drained = leaving.name
        view.step(f"{leaving.name} is drained, and leaves")
        report.drained_s = await timed(lambda: changes.drain(leaving))

    async def _fail_over(self, failover: Failover) -> None:
        """Return when the time is up and the killed host, if any, has caught up."""
        report, cluster, end = self._report, self._cluster, trio.current_time() + failover.seconds
        self._view.step("clients read and write")
        if failover.kill:
            await trio.sleep(failover.seconds / 2)
            victim, led = await busiest_leader(cluster)
            report.killed, report.led_by_killed = victim.name, len(led)
            self._view.step(f"{victim.name}, which leads {count(len(led), 'group')}, is killed and restarted")
            killed_at = trio.current_time()
            await cluster.kill(victim)
            with deadline(STEP_TIMEOUT_S, f"other hosts to lead the groups of {victim.name}"):
                report.gaps = await measure_failover(cluster, led, killed_at)
            await cluster.start(victim)
            with deadline(STEP_TIMEOUT_S, f"{victim.name} to catch up"):
                report.caught_up_s = round(await timed(lambda: wait_caught_up(cluster, victim)), 3)
        await trio.sleep_until(end)

    @asynccontextmanager
    async def _watching(self) -> AsyncIterator[None]:
        """While the block runs, the view shows the cluster; nothing is asked if nobody looks on."""

        async def watch() -> None:
            before, at = len(self._ledger.acknowledged), trio.current_time()
            while self._view.live:
                await trio.sleep(TICK_S)
                count, now = len(self._ledger.acknowledged), trio.current_time()
                self._view.show(await self._changes.look(), (count - before) / (now - at), self._ledger)
                before, at = count, now

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            yield
            nursery.cancel_scope.cancel()


# --- what came of it ------------------------------------------------------------------------------


def _object(report: Report) -> dict[str, Any]:
    """What `--json` adds to what was asked for."""
    return {
        "seconds": round(report.run_s, 3),
        "started_s": round(report.started_s, 3),
        "loaded": report.loaded,
        "load_per_second": round(report.loaded / report.load_s, 1),
        "written": report.written,
        "writes_per_second": round(report.written / report.run_s, 1),
        "reads": report.reads,
        "unknown": report.unknown,
        "transfers": report.transfers,
        "audits": report.audits,
        "total": report.total,
        "joined_s": round(report.joined_s, 3),
        "divided_s": round(report.divided_s, 3),
        "killed": report.killed,
        "led_by_killed": report.led_by_killed,
        "without_leader_s": {
            "median": round(statistics.median(report.gaps), 3) if report.gaps else None,
            "max": round(max(report.gaps), 3) if report.gaps else None,
        },
        "repaired_s": round(report.repaired_s, 3),
        "caught_up_s": report.caught_up_s,
        "drained": report.drained,
        "drained_s": round(report.drained_s, 3),
        "verified": report.verified,
        "acknowledged": report.acknowledged,
        "ok": _is_good(report),
    }


def _failover_facts(report: Report) -> dict[str, object]:
    facts = _facts(report) | {"start": f"all groups had leaders after {report.started_s:.1f} s"}
    for step in ("join", "divide", "repair", "drain"):
        del facts[step]
    if report.killed is None:
        del facts["kill"]
    else:
        facts["restart"] = f"{report.killed} caught up {report.caught_up_s:.1f} s after its restart"
    return facts


def _facts(report: Report) -> dict[str, object]:
    facts: dict[str, object] = {
        "start": f"{BEGIN} hosts elected a leader for the first range in {report.started_s:.1f} s",
        "load": f"{report.loaded:,} names through the Redis port, {report.loaded / report.load_s:,.0f} "
        "writes/s",
        "join": f"{JOIN} more hosts were in the cluster after {report.joined_s:.0f} s",
        "divide": f"ranges were split and rebalanced after {report.divided_s:.0f} s",
        "kill": f"{report.killed}, which led {count(report.led_by_killed, 'group')}, by SIGKILL",
    }
    if report.gaps:
        facts["without a leader"] = (
            f"median {statistics.median(report.gaps):.2f} s, at most {max(report.gaps):.2f} s"
        )
    facts["repair"] = (
        f"fully replicated {report.repaired_s:.0f} s after the kill, including {SETTINGS['gone_after_s']} s "
        "of waiting for the host"
    )
    facts["drain"] = f"{report.drained} was drained and removed in {report.drained_s:.0f} s"
    facts["meanwhile"] = f"{report.written:,} writes and {report.reads:,} reads in {report.run_s:.0f} s"
    facts["transfers"] = (
        f"{report.transfers:,} between {ACCOUNTS} accounts, audited {count(report.audits, 'time')}; "
        f"total {ACCOUNTS * BALANCE:,} before, {report.total:,} after"
    )
    if report.unknown:
        facts["outcome unknown"] = f"{count(report.unknown, 'write')}, which may or may not have been applied"
    return facts
