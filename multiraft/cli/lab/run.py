"""One run of a benchmark: hosts, groups, load, a measured window, and what came of it.

The parent only conducts: it starts the hosts, has them make the groups, spreads the leaders,
marks the beginning and the end of the measured window, and adds up what they report.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import perf_counter
from typing import Any

import trio

from multiraft.cli.children import Child, ChildFailed
from multiraft.cli.deadline import deadline
from multiraft.cli.lab.aging import age
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.faults import inflict
from multiraft.cli.lab.footprint import Footprint, watch_footprint
from multiraft.cli.lab.hosts import Hosts
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.results import record_of, summary
from multiraft.cli.lab.watch import Processors, step_s
from multiraft.cli.output import Progress
from multiraft.counts import count

START_TIMEOUT_S = 60.0
GROUPS_PER_TIMEOUT_S = 100
"""Making groups and finding leaders may take a second more for each so many groups."""
RECORDS_PER_TIMEOUT_S = 500
"""And loading for each so many records."""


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
        await watch_load(plan.warmup, "warming up", _loaded(plan, hosts.children), shown)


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
                await watch_load(plan.seconds, "measuring", _loaded(plan, hosts.children), shown)
        nursery.cancel_scope.cancel()
    others, curves = processors.others_mean(), processors.curves(start)
    results = await hosts.ask("stop")
    await check_applied(plan, hosts, plan.age)
    return {
        **record_of(summary(plan, results), results, start, step, events),
        "processors": curves,
        "others": others,
        "counters": [each["counters"] for each in results],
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


async def watch_load(seconds: float, what: str, children: Sequence[Child], shown: Progress) -> None:
    """Let time pass; where somebody looks on, show the throughput twice a second."""
    end = trio.current_time() + seconds
    before, at = 0, end
    while shown.live and trio.current_time() + 0.5 < end:
        for child in children:
            await child.send({"do": "count"})
        answers = [await child.receive() for child in children]
        count, failures = (sum(each[name] for each in answers) for name in ("operations", "failures"))
        now = trio.current_time()
        if now > at:
            rate = f"{(count - before) / (now - at):,.0f} operations/s"
            shown.say(f"{what}, {end - now:.0f} s to go: {rate}" + f", {failures:,} failed" * bool(failures))
        before, at = count, now
        await trio.sleep(0.5)
    await trio.sleep_until(end)


async def check_applied(plan: Plan, hosts: Hosts, earlier: int) -> None:
    """A benchmark of writes that were lost would be worth nothing.

    `earlier` writes were acknowledged before the last load. The parent counts them: a killed host forgets.
    """
    with deadline(patience_s(plan.groups), "the last writes to be applied"):
        verify(await hosts.ask("applied", earlier=earlier), earlier)


def verify(answers: Sequence[dict[str, Any]], earlier: int) -> None:
    """Judge the final checks of all processes. Raises: ChildFailed."""
    applied = sum(answer["applied"] for answer in answers)
    acknowledged = earlier + sum(answer["acknowledged"] for answer in answers)
    if applied < acknowledged:
        raise ChildFailed(f"{count(acknowledged, 'write')} acknowledged, but only {applied:,} applied")
    for answer in answers:
        if answer.get("imbalance"):
            raise ChildFailed(f"the transfers changed the total of all accounts by {answer['imbalance']}")
