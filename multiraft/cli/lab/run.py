"""One run of a benchmark: hosts, groups, load, a measured window, and what came of it.

The parent only conducts: it starts the hosts, has them make the groups, spreads the leaders,
marks the beginning and the end of the measured window, and adds up what they report.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from time import perf_counter
from typing import Any

import attrs
import trio

from multiraft.cli.children import Child, ChildFailed
from multiraft.cli.deadline import deadline
from multiraft.cli.lab.aging import age
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.faults import Faults, inflict
from multiraft.cli.lab.footprint import Footprint, watch_footprint
from multiraft.cli.lab.hosts import Hosts, open_hosts
from multiraft.cli.lab.watch import Processors, histogram, load_curves, quantile_ms, step_s
from multiraft.cli.lab.ycsb import MODE
from multiraft.cli.output import Progress
from multiraft.compiled import BUILD
from multiraft.counts import count
from multiraft.runtime.rocksdb import require_rocksdb

START_TIMEOUT_S = 60.0
GROUPS_PER_TIMEOUT_S = 100
"""Making groups and finding leaders may take a second more for each so many groups."""
RECORDS_PER_TIMEOUT_S = 500
"""And loading for each so many records."""


@attrs.frozen
class Plan:
    """What was asked for."""

    mode: str
    hosts: int
    groups: int
    payload: int
    inflight: int
    seconds: float
    warmup: float
    settings: dict[str, Any]
    """Fields of `HostConfig` that are not to have their defaults."""
    rate: float | None = None
    """Operations a second that start at random moments; None: closed loops."""
    forwarded: bool = False
    faults: Faults = attrs.field(factory=Faults)
    records: int = 0
    """Of the key-value store, before a workload of YCSB begins."""
    code: tuple[str, ...] = ()
    """`--machines` and `--proposal`, if either is given."""
    age: int = 0
    """Writes over all hosts before the measurement."""

    def open_hosts(self, data_dir: str | None) -> AbstractAsyncContextManager[Hosts]:
        on_store = self.mode.startswith(MODE) or self.mode in TRANSACTION_MODES
        program = "machine_host" if self.code else "ycsb_host" if on_store else "bench_host"
        if program == "ycsb_host":
            require_rocksdb()
        first = {"mode": self.mode, "payload": self.payload, "settings": self.settings}
        return open_hosts(data_dir, f"multiraft.cli.lab.{program}", self.code, **first)


def patience_s(groups: int) -> float:
    """How long so many groups may take to be made, to have leaders, or to settle."""
    return START_TIMEOUT_S + groups / GROUPS_PER_TIMEOUT_S


async def measure(plan: Plan, data_dir: str | None, shown: Progress) -> dict[str, Any]:
    """Start hosts, measure once, end them.

    Returns:
        `summary`, what `--json` prints; `load`, `processors` and `events`, what happened over time;
        `histogram` of latencies; `others`, processors that others took; `counters` by host;
        `footprint`, memory and log size since the hosts started.
    """
    async with plan.open_hosts(data_dir) as hosts:
        with deadline(patience_s(plan.groups), "the hosts to start"):
            shown.say(f"starting {count(plan.hosts, 'host')}")
            await hosts.start(plan.hosts)
        async with watch_footprint(hosts) as footprint:
            led = await prepare(plan, hosts, shown)
            if plan.age:
                led = await age_hosts(plan, hosts, led, footprint, shown)
            await _warm_up(plan, hosts, led, shown)
            with footprint.phase("measuring"):
                found = await _window(plan, hosts, shown)
        return {**found, "footprint": footprint.curves()}


async def prepare(plan: Plan, hosts: Hosts, shown: Progress) -> list[list[int]]:
    """Give started hosts their groups and records. Returns which groups each leads."""
    patience = patience_s(plan.groups)
    with deadline(patience, "every group to be made and have a leader"):
        await hosts.make_groups(1, plan.groups, shown)
    with deadline(patience, "the leaders to be spread"):
        shown.say("spreading the leaders")
        led = await hosts.spread_leaders()
    if plan.records:
        with deadline(START_TIMEOUT_S + plan.records / RECORDS_PER_TIMEOUT_S, "the records to be loaded"):
            shown.say(f"loading {count(plan.records, 'record')}")
            await hosts.ask("fill", records=plan.records, groups=plan.groups)
    return led


async def age_hosts(
    plan: Plan, hosts: Hosts, led: Sequence[Sequence[int]], footprint: Footprint, shown: Progress
) -> list[list[int]]:
    """Make the writes of `--age`. Returns which groups each host leads afterwards."""
    patience = patience_s(plan.groups)
    with footprint.phase("aging"):
        await age(hosts, plan.age, plan.groups, led, patience, shown)
    with deadline(patience, "the leaders to be spread"):
        return await hosts.spread_leaders()


async def _warm_up(plan: Plan, hosts: Hosts, led: Sequence[Sequence[int]], shown: Progress) -> None:
    if plan.mode == "idle":
        with deadline(patience_s(plan.groups), "the groups to settle"):
            shown.say("waiting for the groups to settle")
            await hosts.wait_settled()
    else:
        await start_load(plan, hosts.children, led)
        await _watch(plan.warmup, "warming up", _loaded(plan, hosts.children), shown)


async def _window(plan: Plan, hosts: Hosts, shown: Progress) -> dict[str, Any]:
    """The measured seconds, and whatever is to happen in them."""
    step = step_s(plan.seconds)
    events: list[dict[str, Any]] = []

    async def back() -> None:
        await hosts.restart_last()
        await hosts.children[-1].ask({"do": "mark", "step_s": step})

    await hosts.ask("mark", step_s=step)
    start, processors = perf_counter(), Processors(hosts.children)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(processors.watch, step)
        async with trio.open_nursery() as window:
            window.start_soon(inflict, plan.faults, hosts.children, back, events)
            if plan.mode == "idle":
                await trio.sleep(plan.seconds)
            else:
                await _watch(plan.seconds, "measuring", _loaded(plan, hosts.children), shown)
        nursery.cancel_scope.cancel()
    others, curves = processors.others_mean(), processors.curves(start)
    results = await hosts.ask("stop")
    await check_applied(plan, hosts, plan.age)
    if failures := sum(each["failures"] for each in results):
        print(f"multiraft: {failures} operations were not acknowledged and tried again", file=sys.stderr)
    if aborts := sum(each["aborts"] for each in results):
        print(f"multiraft: {aborts} proposals aborted, and do not count as writes", file=sys.stderr)
    return {
        "summary": {**summary(plan, results), **({"faults": events} if events else {})},
        "load": load_curves(results, start, step),
        "processors": curves,
        "events": events,
        "histogram": histogram([sample for each in results for sample in each["latencies_us"]]),
        "others": others,
        "counters": [each["counters"] for each in results],
    }


def _by_operation(results: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Of a workload with several kinds of operations: how many there were, and how long they took."""
    taken: dict[str, list[int]] = {}
    for each in results:
        for name, samples in each.get("taken", {}).items():
            taken.setdefault(name, []).extend(samples)
    return {
        name: {
            "operations": len(samples),
            "p50_ms": quantile_ms(sorted(samples), 0.5),
            "p99_ms": quantile_ms(sorted(samples), 0.99),
        }
        for name, samples in sorted(taken.items())
    }


def _loaded(plan: Plan, children: Sequence[Child]) -> Sequence[Child]:
    """Those that start operations: with a host that is lost, its clients and their waits would be."""
    return children[:-1] if plan.faults else children


async def start_load(plan: Plan, children: Sequence[Child], led: Sequence[Sequence[int]]) -> None:
    """Give every host a share of the load that fits the groups it works on."""
    # A lost host must have coordinated transactions, or it would leave no locks behind.
    loaded = children if plan.mode in TRANSACTION_MODES else _loaded(plan, children)
    # Groups of a host that is to be lost are worked on from the others, and forwarded to whoever leads them.
    orphans = [] if plan.forwarded else [group for own in led[len(loaded) :] for group in own]
    extra = [orphans[place :: len(loaded)] for place in range(len(loaded))]
    groups = [
        (plan.groups - len(own) if plan.forwarded else len(own)) + len(more)
        for own, more in zip(led, extra, strict=False)
    ]
    for child, inflight, own, more in zip(loaded, shares(plan.inflight, groups), groups, extra, strict=True):
        rate = plan.rate * own / sum(groups) if plan.rate else 0.0
        # Random moments need no loops: all may come to one host for a while.
        bound = plan.inflight if rate else inflight
        await child.ask(
            {"do": "load", "inflight": bound, "rate": rate, "forwarded": plan.forwarded, "extra": more}
        )


def shares(inflight: int, led: Sequence[int]) -> list[int]:
    """Divide `inflight` in proportion to `led`; the remainders go to the largest fractions."""
    total = sum(led)
    if total == 0:
        return [0 for _ in led]
    parts = [inflight * each // total for each in led]
    by_fraction = sorted(range(len(led)), key=lambda host: -(inflight * led[host] % total))
    for host in by_fraction[: inflight - sum(parts)]:
        parts[host] += 1
    return parts


async def _watch(seconds: float, what: str, children: Sequence[Child], shown: Progress) -> None:
    """Let time pass; where somebody looks on, show the throughput twice a second."""
    end = trio.current_time() + seconds
    before, at = 0, end
    while shown.live and trio.current_time() + 0.5 < end:
        for child in children:
            await child.send({"do": "count"})
        count = sum([(await child.receive())["operations"] for child in children])
        now = trio.current_time()
        if now > at:
            shown.say(f"{what}, {end - now:.0f} s to go: {(count - before) / (now - at):,.0f} operations/s")
        before, at = count, now
        await trio.sleep(0.5)
    await trio.sleep_until(end)


async def check_applied(plan: Plan, hosts: Hosts, earlier: int) -> None:
    """A benchmark of writes that were lost would be worth nothing.

    `earlier` writes were acknowledged before the last load. The parent counts them: a killed host forgets.
    """
    with deadline(patience_s(plan.groups), "the last writes to be applied"):
        answers = await hosts.ask("applied", earlier=earlier)
    applied = sum(answer["applied"] for answer in answers)
    acknowledged = earlier + sum(answer["acknowledged"] for answer in answers)
    if applied < acknowledged:
        raise ChildFailed(f"{count(acknowledged, 'write')} acknowledged, but only {applied:,} applied")


def summary(plan: Plan, results: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """The object that `--json` prints."""
    seconds = max(each["seconds"] for each in results)  # one that was killed has less to tell
    operations = sum(each["operations"] for each in results)
    cpu_s = sum(each["cpu_s"] for each in results)
    samples = sorted(sample for each in results for sample in each["latencies_us"])
    asked = {"rate": plan.rate, "forwarded": plan.forwarded, "records": plan.records, "age": plan.age}
    code = dict(zip(("machines", "proposal"), plan.code, strict=False))
    return {
        "build": BUILD,
        "mode": plan.mode,
        "hosts": plan.hosts,
        "groups": plan.groups,
        "payload": plan.payload,
        "inflight": 0 if plan.mode == "idle" else plan.inflight,
        **{name: value for name, value in (asked | code).items() if value},
        "seconds": round(seconds, 3),
        "operations": operations,
        "per_second": round(sum(each["operations"] / each["seconds"] for each in results), 1),
        "latency_ms": {
            "p50": quantile_ms(samples, 0.5),
            "p99": quantile_ms(samples, 0.99),
            "max": quantile_ms(samples, 1.0),
        },
        **({"by_operation": kinds} if (kinds := _by_operation(results)) else {}),
        "cpu_us_per_operation": round(cpu_s / operations * 1e6, 2) if operations else None,
        "cpu_percent_per_host": [round(100 * each["cpu_s"] / each["seconds"], 1) for each in results],
        "rss_mib_per_host": [round(each["rss_bytes"] / 2**20, 1) for each in results],
        "log_mib_per_host": [round(each["log_bytes"] / 2**20, 1) for each in results],
        "fdatasync_per_second": round(sum(each["syncs"] / each["seconds"] for each in results), 1),
    }
