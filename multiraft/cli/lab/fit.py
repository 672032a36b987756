"""How many groups fit this machine: the hosts get more and more, until one of four things is too much.

What is asked at each size: memory and processor time of hosts whose groups do nothing, how long groups
are without a leader when a host is killed, and how long that host needs to be back.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from time import perf_counter
from typing import Any

import attrs
import trio

from multiraft.cli.children import ChildFailed
from multiraft.cli.deadline import TookTooLong, deadline
from multiraft.cli.lab.footprint import Footprint, watch_footprint
from multiraft.cli.lab.hosts import Hosts
from multiraft.cli.lab.meter import quantile_ms, rounded_us
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.results import latencies_of, summary
from multiraft.cli.lab.run import age_hosts, check_applied, patience_s, start_load
from multiraft.cli.lab.watch import Processors
from multiraft.cli.output import Progress
from multiraft.counts import count

FIRST, LAST = 1_000, 128_000
"""Where nobody says which sizes to try: each twice the one before."""
SMALLER = (16, 125, 250, 500)
"""Come first under load, or with the application's machines."""
P99 = "p99_ms"
IDLE_S = 2.0
"""The longest that idle hosts are watched if a load follows."""
LOOK_S = 0.02
MEMORY_SHARE = 0.8
"""Of the machine, for all hosts together: the rest is for the file cache and the system."""

Step = dict[str, Any]


@attrs.frozen
class Limit:
    """What is too much of a figure."""

    title: str
    value: float
    reason: str
    """What happens with more groups."""


def limits_of(hosts: int) -> dict[str, Limit]:
    """By the name of a step's figure. Memory is this machine's."""
    machine_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**20
    room = round(MEMORY_SHARE * machine_mib / hosts)
    return {
        "rss_mib": Limit("Memory of an idle host, MiB", room, f"a host takes more than {room:,} MiB"),
        "cpu_percent": Limit(
            "CPU of an idle host, % of a core", 20, "an idle host takes more than 20 % of a core"
        ),
        "failover_s": Limit(
            "Failover of all groups, s",
            10,
            "a lost host leaves groups without a leader for more than 10 s",
        ),
        "restart_s": Limit(
            "Restart of a killed host, s", 60, "a host needs more than 60 s to be back after a crash"
        ),
    }


async def fit(
    plan: Plan,
    sizes: Sequence[int],
    p99_ms: float | None,
    data_dir: str | None,
    shown: Progress,
) -> dict[str, Any]:
    """Find the number of groups.

    Args:
        plan: What is measured at each size. With less than three hosts there is no failover to measure.
        sizes: Groups to try; none: from FIRST to LAST.
        p99_ms: A further limit, on the latency at the plan's rate.
        data_dir: Where the hosts' data goes.
        shown: Where to say how far it is.

    Returns:
        `groups` that fit; `reason`, what happens with more, or None if all sizes fit; `steps`, what was
        measured; `limits` by the name of a figure; with aging, `age` and the `footprint` over time.
    """
    limits = limits_of(plan.hosts)
    if p99_ms is not None:
        load = f"at {plan.rate:,g} operations/s"
        limits[P99] = Limit(f"p99 {load}, ms", p99_ms, f"p99 {load} is above {p99_ms:g} ms")
    smaller = SMALLER if plan.rate or plan.code else ()
    steps: list[Step] = []
    untried = stopped = None
    async with AsyncExitStack() as stack:
        hosts = await stack.enter_async_context(plan.open_hosts(data_dir))
        with deadline(patience_s(0), "the hosts to start"):
            await hosts.start(plan.hosts)
        footprint = await stack.enter_async_context(watch_footprint(hosts))
        ladder = _Ladder(plan, hosts, footprint, shown)
        try:
            for size in sorted(sizes) or (*smaller, *_doubling()):
                # The first sizes show little but the memory of the interpreter.
                if len(steps) > bool(smaller) and _on_line(steps, "rss_mib", size) > limits["rss_mib"].value:
                    untried = size  # memory grows with the groups: trying would end in the kernel's hands
                    break
                steps.append(await ladder.climb(size, plan.seconds))
                shown.done(f"{count(size, 'group')}: measured")
                if has_ended(steps, limits):
                    break
        except (TookTooLong, ChildFailed) as error:
            if not steps or (isinstance(error, ChildFailed) and not plan.code):
                raise
            stopped = f"this machine does not get there: {error}"
        aged = {"age": plan.age, "footprint": footprint.curves()} if plan.age else {}
    groups, reason = knee(steps, limits, untried)
    return {
        "hosts": plan.hosts,
        **({"rate": plan.rate} if plan.rate else {}),
        **aged,
        "groups": groups,
        "reason": reason or stopped,
        "steps": steps,
        "limits": {name: attrs.asdict(limit) for name, limit in limits.items()},
    }


def _doubling() -> Iterator[int]:
    return itertools.takewhile(lambda size: size <= LAST, (FIRST * 2**power for power in itertools.count()))


class _Ladder:
    """Hosts that get more groups with every step."""

    def __init__(self, plan: Plan, hosts: Hosts, footprint: Footprint, shown: Progress) -> None:
        self._plan, self._hosts, self._footprint, self._shown = plan, hosts, footprint, shown
        self._groups = self._aged = 0

    async def climb(self, groups: int, seconds: float) -> Step:
        """Have so many groups in all, and measure them."""
        say, patience = self._shown.say, patience_s(groups)
        with deadline(patience, f"{groups:,} groups to be made and have a leader"):
            await self._hosts.make_groups(self._groups + 1, groups, self._shown)
        self._groups = groups
        plan = attrs.evolve(self._plan, groups=groups)
        if plan.age:
            await self._age(plan)
        with deadline(patience, f"{groups:,} groups to settle"):
            say(f"{groups:,} groups: waiting for them to settle")
            await self._hosts.spread_leaders()
            await self._hosts.wait_settled()
        seconds = min(seconds, IDLE_S) if self._plan.rate else seconds
        say(f"{groups:,} groups: measuring idle cost for {seconds:g} s")
        await self._hosts.ask("mark")
        processors = Processors(self._hosts.children)
        await trio.sleep(seconds)
        others = processors.others_mean()
        idle = await self._hosts.ask("stop")
        loaded = await self._under_load(plan) if plan.rate else {}
        say(f"{groups:,} groups: killing a host")
        with deadline(patience, f"{groups:,} groups to have a leader after a host was killed"):
            failover_s = await self._lose_one()
        say(f"{groups:,} groups: starting the host again")
        with deadline(patience, f"a host with {groups:,} groups to be back"):
            restart_s = await self._bring_back()
        if plan.age:
            await check_applied(plan, self._hosts, self._aged)
        return {
            "groups": groups,
            "rss_mib": round(max(each["rss_bytes"] for each in idle) / 2**20, 1),
            "log_mib": round(max(each["log_bytes"] for each in idle) / 2**20, 1),
            "cpu_percent": round(max(100 * each["cpu_s"] / each["seconds"] for each in idle), 2),
            "failover_s": failover_s,
            "restart_s": restart_s,
            "others": others,
            **loaded,
        }

    async def _age(self, plan: Plan) -> None:
        with deadline(patience_s(plan.groups), "the leaders to be spread"):
            led = await self._hosts.spread_leaders()
        shown = self._shown.prefixed(f"{plan.groups:,} groups: ")
        await age_hosts(plan, self._hosts, led, self._footprint, shown)
        self._aged += plan.age

    async def _under_load(self, plan: Plan) -> Step:
        self._shown.say(f"{plan.groups:,} groups: measuring under load for {plan.seconds:g} s")
        with deadline(patience_s(plan.groups) + plan.warmup + plan.seconds, "the load to be measured"):
            await start_load(plan, self._hosts.children, await self._hosts.spread_leaders())
            await trio.sleep(plan.warmup)
            await self._hosts.ask("mark")
            await trio.sleep(plan.seconds)
            results = await self._hosts.ask("stop")
        # An operation that has failed or is still waiting has no latency, and must not make p99 look good.
        found, latencies = summary(plan, results), latencies_of(results)
        latencies.update(rounded_us(seconds) for each in results for seconds in each["waiting_s"])
        latencies.update([rounded_us(plan.seconds)] * found["failed"])
        return {
            P99: quantile_ms(latencies, 0.99),
            "per_second": found["per_second"],
            "failed": found["failed"],
        }

    async def _lose_one(self) -> float | None:
        """Seconds until the others lead all groups; None: without a majority they never will."""
        began = perf_counter()
        await self._hosts.children[-1].kill()
        if self._plan.hosts < 3:
            return None
        await self._hosts.wait_led(self._groups, LOOK_S)
        return round(perf_counter() - began, 2)

    async def _bring_back(self) -> float:
        """Seconds until it knows a leader of each of its groups again; if aged, until they answer."""
        began = perf_counter()
        await self._hosts.restart_last()
        await self._hosts.children[-1].ask({"do": "leaders"})
        if self._plan.age:
            await self._hosts.wait_last_caught_up()
        return round(perf_counter() - began, 2)


def beyond(step: Step, limits: Mapping[str, Limit]) -> list[str]:
    """The figures that are too much at this size."""
    return [name for name, limit in limits.items() if step[name] is not None and step[name] > limit.value]


def has_ended(steps: Sequence[Step], limits: Mapping[str, Limit]) -> bool:
    """One stall can spoil a p99, so that must be too high at two sizes in a row."""
    over = beyond(steps[-1], limits)
    return len(steps) > 1 and P99 in beyond(steps[-2], limits) if over == [P99] else bool(over)


def _on_line(steps: Sequence[Step], name: str, groups: int) -> float:
    """A figure at another size, on the line through the last two steps."""
    before, last = _pair(steps)
    slope = (last[name] - before[name]) / (last["groups"] - before["groups"])
    return float(last[name] + slope * (groups - last["groups"]))


def _pair(steps: Sequence[Step]) -> tuple[Step, Step]:
    """The last two; before the first there are no groups, and nothing that they cost."""
    return (steps[-2] if len(steps) > 1 else dict.fromkeys(steps[-1], 0)), steps[-1]


def knee(
    steps: Sequence[Step], limits: Mapping[str, Limit], untried: int | None = None
) -> tuple[int, str | None]:
    """How many groups fit, and what happens with more; None: nothing that was seen.

    Between two sizes a figure is taken to grow evenly. Two digits are all that this is good for.

    Args:
        steps: What was measured, the last one perhaps beyond a limit.
        limits: By the name of a figure.
        untried: The size for which memory would not have been enough.
    """
    reached: list[tuple[float, str]] = []
    for name, limit in limits.items():
        seen = [step for step in steps if step[name] is not None]
        first = next((place for place, step in enumerate(seen) if step[name] > limit.value), None)
        if name == P99:  # it does not grow evenly, so only a size that passed counts
            if seen and seen[-1][name] > limit.value:
                passed = [step["groups"] for step in seen if step[name] <= limit.value]
                reached.append((max(passed, default=0), limit.reason))
        elif first is not None:
            reached.append((_crossing(seen[: first + 1], name, limit.value), limit.reason))
    memory = limits["rss_mib"]
    if not reached and untried is not None:
        reached.append((_crossing(steps, "rss_mib", memory.value), memory.reason))
    if not reached:
        return steps[-1]["groups"], None
    groups, reason = min(reached)
    return groups if isinstance(groups, int) else _two_digits(groups), reason


def _crossing(steps: Sequence[Step], name: str, value: float) -> float:
    """The size at which a figure reaches `value`, on the line through the last two steps."""
    before, last = _pair(steps)
    part = (value - before[name]) / (last[name] - before[name])
    return float(before["groups"] + part * (last["groups"] - before["groups"]))


def _two_digits(number: float) -> int:
    """Rounded down."""
    unit = 10 ** max(0, math.floor(math.log10(max(number, 1))) - 1)
    return int(number // unit * unit)


def rows(steps: Iterable[Step]) -> list[list[object]]:
    """What was measured, a row for each size, in the order of COLUMNS."""
    return [
        [f"{step['groups']:,}", *(step[name] for name in COLUMNS if name != "groups" and name in step)]
        for step in steps
    ]


COLUMNS = {
    "groups": "groups",
    "rss_mib": "MiB per host",
    "cpu_percent": "CPU % per idle host",
    "failover_s": "failover s",
    "restart_s": "restart s",
    "per_second": "operations/s",
    "failed": "failed",
    P99: "p99 ms",
    "log_mib": "log MiB",
}
