"""Is an old host as quick and small as a new one, and what does it cost to lose one?

    python bench/bench_aging.py [--groups 5000] [--age 10000000] [--seconds 15] [--runs 1] [--record]
    python bench/bench_aging.py --durable-mib 1024 [--runs 1] [--record]

The hosts, load and aging of `multiraft bench --age`, on one cluster that goes through four states:

new          the groups have just been created
aged         after --age writes. Then the load stops, and a host is killed and restarted
host down    that host is killed again, and the other two lead all groups
catching up  from its start, under load, until all of its groups answer

rss_mib      of the largest host at the end of the state
answer_s     from the start of the killed host until each of its groups has answered a linearizable read

--durable-mib measures another cluster instead: 64 groups whose durable states have that size in all, and a
log's budget of a sixteenth of it. While a host is down, 4 groups write four times the budget, and the others
8 small entries each. Then the load stops, and the host returns.

snapshots_mib  of the snapshots that it installs until each of its groups has answered
entries_mib    of all messages that the other hosts send it meanwhile; nearly all of that is entries
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.durable_host import BUSY_GROUPS
from bench.hosts import MEMBERS, wait_all_led
from bench.measure import Bench, Figures, Row, arguments
from multiraft.cli.deadline import deadline
from multiraft.cli.interrupt import run_async
from multiraft.cli.lab.aging import age
from multiraft.cli.lab.hosts import Hosts, open_hosts
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.results import summary
from multiraft.cli.lab.run import check_applied, patience_s, prepare, start_load
from multiraft.cli.output import progress
from multiraft.errors import MultiraftError

INFLIGHT = 1024
WARMUP_S = 2.0

MIB = 1 << 20
DURABLE_GROUPS = 64
BUSY_PAYLOAD = 32 << 10
BUDGETS_MISSED = 4
DURABLE_MIB_MIN = 16
"""With less, a segment of the log would hardly hold a busy group's entry."""


async def under_load(
    plan: Plan, hosts: Hosts, led: Sequence[Sequence[int]], window: Callable[[], Awaitable[object]]
) -> dict[str, float]:
    """Load the hosts in `led`, and measure while `window` runs."""
    await start_load(plan, hosts.children[: len(led)], led)
    await trio.sleep(plan.warmup)
    await hosts.ask("mark")
    await window()
    found = summary(plan, await hosts.ask("stop"))
    figures = {
        "writes": found["operations"],
        "per_second": found["per_second"],
        "p99_ms": found["latency_ms"]["p99"],
        "rss_mib": max(found["rss_mib_per_host"]),
        "log_mib": max(found["log_mib_per_host"]),
    }
    return {name: value for name, value in figures.items() if value is not None}


async def once(plan: Plan) -> list[tuple[Row, Figures]]:
    patience, wait = patience_s(plan.groups), partial(trio.sleep, plan.seconds)
    answer_s: list[float] = []

    async def bring_back() -> None:
        began = perf_counter()
        await hosts.restart_last()
        await hosts.children[-1].ask({"do": "mark"})
        await hosts.wait_last_caught_up()
        answer_s.append(perf_counter() - began)

    async def kill() -> list[list[int]]:
        await hosts.children[-1].kill()
        await wait_all_led(hosts, plan.groups)
        return [each["led"] for each in await hosts.ask("leaders")]

    async with plan.open_hosts(None) as hosts:
        with progress() as shown:
            with deadline(patience + plan.seconds, "new hosts to be measured"):
                await hosts.start(plan.hosts)
                led = await prepare(plan, hosts, shown)
                shown.say("measuring new hosts")
                new = await under_load(plan, hosts, led, wait)
            await age(hosts, plan.age, plan.groups, led, patience, shown)
        with deadline(4 * patience + 2 * plan.seconds, "aged hosts to be measured"):
            aged = await under_load(plan, hosts, await hosts.spread_leaders(), wait)
            await hosts.children[-1].kill()
            await bring_back()
            down = await under_load(plan, hosts, led := await kill(), wait)
            back = await under_load(plan, hosts, led, bring_back)
        await check_applied(plan, hosts, plan.age + int(sum(each["writes"] for each in (new, aged, down))))
    aged["answer_s"], back["answer_s"] = answer_s
    states = {"new": new, "aged": aged, "host down": down, "catching up": back}
    return [({"groups": plan.groups, "age": plan.age, "state": name}, each) for name, each in states.items()]


async def durable_return(states_mib: int) -> list[tuple[Row, Figures]]:
    budget = states_mib * MIB // 16
    settings = {"max_log_bytes": budget, "segment_bytes": budget // 16}
    plan = Plan("write", MEMBERS, DURABLE_GROUPS, BUSY_PAYLOAD, 0, 0, 0, settings)
    first = {"mode": plan.mode, "payload": plan.payload, "settings": settings}
    state_bytes, patience = states_mib * MIB // plan.groups, patience_s(plan.groups) + states_mib / 10

    async def write_one_budget() -> int:
        led = [each["led"] for each in await hosts.ask("leaders")]
        busy = [[group for group in own if group <= BUSY_GROUPS] for own in led]
        await age(hosts, 2 * plan.groups, plan.groups, led, patience, shown)
        await age(hosts, budget // plan.payload, BUSY_GROUPS, busy, patience, shown)
        return 2 * plan.groups + budget // plan.payload

    async def copied(name: str) -> int:
        return sum(each[name] for each in await hosts.ask("copied", to=hosts.addresses[-1]))

    async with open_hosts(None, "bench.durable_host", [str(state_bytes)], **first) as hosts:
        with progress() as shown, deadline(4 * patience, "a host to return to durable states"):
            await hosts.start(plan.hosts)
            await prepare(plan, hosts, shown)
            writes = await write_one_budget()
            await hosts.wait_last_caught_up()
            await hosts.children[-1].kill()
            await wait_all_led(hosts, plan.groups)
            for _ in range(BUDGETS_MISSED):
                writes += await write_one_budget()
            sent, restored, began = await copied("sent"), await copied("restored"), perf_counter()
            await hosts.restart_last()
            await hosts.wait_last_caught_up()
            figures = {
                "answer_s": perf_counter() - began,
                "snapshots_mib": (await copied("restored") - restored) / MIB,
                "entries_mib": (await copied("sent") - sent) / MIB,
            }
        await check_applied(plan, hosts, writes)
    return [({"state": "durable return", "states_mib": states_mib}, figures)]


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=15)
    parser.add_argument("--groups", type=int, default=5000, help="default: 5000")
    parser.add_argument("--age", type=int, default=10_000_000, help="writes; default: 10000000")
    parser.add_argument(
        "--durable-mib", type=int, help="measure only a return to durable states of this size"
    )
    options = parser.parse_args()
    if options.durable_mib is not None and options.durable_mib < DURABLE_MIB_MIN:
        parser.error(f"--durable-mib must be at least {DURABLE_MIB_MIN}")
    plan = Plan(
        "write", MEMBERS, options.groups, 16, INFLIGHT, options.seconds, WARMUP_S, {}, age=options.age
    )
    run = partial(durable_return, options.durable_mib) if options.durable_mib else partial(once, plan)
    try:
        Bench("aging", options).measure_parts(lambda: run_async(run))
    except MultiraftError as error:
        sys.exit(f"not measured: {error}")


if __name__ == "__main__":
    main()
