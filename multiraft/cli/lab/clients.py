"""One run of a benchmark whose load comes from client processes: `--served` and `--connect`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from time import perf_counter
from typing import Any, Final

import attrs
import trio

from multiraft.cli.children import STOP_TIMEOUT_S, start_child, stop_all
from multiraft.cli.deadline import TookTooLong, deadline
from multiraft.cli.interrupt import cleaning_up
from multiraft.cli.lab.aging import age
from multiraft.cli.lab.client_load import FINISH_S
from multiraft.cli.lab.connected import deleting_keys
from multiraft.cli.lab.faults import inflict
from multiraft.cli.lab.footprint import watch_footprint
from multiraft.cli.lab.hosts import Workers
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.results import record_of, summary
from multiraft.cli.lab.run import (
    RECORDS_PER_TIMEOUT_S,
    START_TIMEOUT_S,
    patience_s,
    shares,
    verify,
    watch_load,
)
from multiraft.cli.lab.scrape import open_scraper
from multiraft.cli.lab.served import ServedHosts, open_served
from multiraft.cli.lab.target import Target
from multiraft.cli.lab.watch import Processors, step_s
from multiraft.cli.output import Progress
from multiraft.counts import count
from multiraft.ranges import display

AGING_CALLS_MIN: Final = 64
"""Calls of a workload that are in flight during `--age`, if there are fewer groups."""


async def measure_served(plan: Plan, data_dir: str | None, shown: Progress) -> dict[str, Any]:
    """Returns what `run.measure` does, with `metrics` in place of `processors`."""
    async with open_served(plan, data_dir) as hosts:
        with deadline(patience_s(plan.groups), "the hosts to start"):
            shown.say(f"starting {count(plan.hosts, 'host')} with {count(plan.groups, 'group')}")
            await hosts.start()
        async with watch_footprint(hosts) as footprint, _open_clients(plan, hosts.target, shown) as clients:
            if plan.age:
                turns = max(plan.groups, AGING_CALLS_MIN) if plan.workload else plan.groups
                with footprint.phase("aging"):
                    await age(clients, plan.age, turns, [[]] * plan.clients, patience_s(plan.groups), shown)
            found = await _measure(plan, hosts.target, clients, hosts, footprint.phase, shown)
        return {**found, "footprint": footprint.curves()}


async def measure_connected(plan: Plan, target: Target, shown: Progress) -> dict[str, Any]:
    """Returns what `measure_served` does, without the `footprint`."""
    problems: list[str] = []
    async with AsyncExitStack() as stack:
        if plan.is_on_store:
            # Entered before the clients and so left after them: they must not write behind the deletion.
            await stack.enter_async_context(deleting_keys(target, plan.credentials, problems, shown))
        clients = await stack.enter_async_context(_open_clients(plan, target, shown))
        found = await _measure(plan, target, clients, None, lambda _: nullcontext(), shown)
    found["summary"]["connect"] = [*target.addresses, *target.spares]
    if plan.is_on_store:
        found["summary"]["prefixes"] = [*map(display.text, target.keyspace.prefixes)]
    if problems:
        found["summary"].setdefault("errors", []).extend(problems)
    return found


@asynccontextmanager
async def _open_clients(plan: Plan, target: Target, shown: Progress) -> AsyncIterator[Workers]:
    """Client processes that have connected and loaded the plan's records."""
    told = {
        "mode": plan.mode,
        "payload": plan.payload,
        "records": plan.records,
        "workload": plan.workload,
        "machines": plan.machines,
        "proposal": plan.code[1] if plan.code else "",
        "is_database": target.is_database,
        "token": target.token,
        "tls": target.tls and {name: str(getattr(target.tls, name)) for name in ("cert", "key", "ca")},
        "boundaries": [each.hex() for each in target.boundaries],
        "prefixes": [each.hex() for each in target.keyspace.prefixes],
        "first_number": target.next_number,
        "parts": plan.clients,
        "settles": (settles := bool(plan.connect) and plan.is_on_store),
    }
    clients = Workers()
    try:
        with deadline(START_TIMEOUT_S + plan.records / RECORDS_PER_TIMEOUT_S, "the clients to be ready"):
            shown.say(f"starting {count(plan.clients, 'client')}")
            for part in range(plan.clients):
                clients.children.append(
                    await start_child(f"client {part + 1}", "multiraft.cli.lab.client", (), None)
                )
            for part, child in enumerate(clients.children):
                first = part % len(target.addresses)
                addresses = [*target.addresses[first:], *target.addresses[:first], *target.spares]
                await child.send({**told, "part": part, "addresses": addresses})
            for child in clients.children:
                await child.receive()
            if plan.records:
                shown.say(f"loading {count(plan.records, 'record')}")
                await clients.ask("fill")
        if plan.workload:  # its setup may take any time
            shown.say("setting up the workload")
            await clients.ask("fill")
        yield clients
    finally:
        if settles:
            shown.say("waiting for the last writes; Ctrl-C leaves them")
            await _let_settle(clients)
            target.may_get_late_writes |= any(child.process.returncode != 0 for child in clients.children)
        await stop_all(clients.children)


async def _let_settle(clients: Workers) -> None:
    """Ask them to end. Each does so with status 0 once none of its writes is in flight or in doubt."""
    with cleaning_up(), trio.move_on_after(FINISH_S + STOP_TIMEOUT_S):
        processes = [child.process for child in clients.children]
        for process in processes:
            assert process.stdin is not None
            await process.stdin.aclose()
        for process in processes:
            assert process.stdout is not None
            async for _ in process.stdout:
                pass  # a reply that nobody reads would block it
            await process.wait()


async def _measure(
    plan: Plan,
    target: Target,
    clients: Workers,
    hosts: ServedHosts | None,
    phase: Callable[[str], AbstractContextManager[object]],
    shown: Progress,
) -> dict[str, Any]:
    """The warm-up, the measured window and the final check. `hosts` is None if they are not the run's own."""
    step, events = step_s(plan.seconds), list[dict[str, Any]]()
    tls = plan.connect[0].tls if plan.connect else None
    async with open_scraper(target.metrics, tls, target.token) as scraper:
        if plan.warmup:
            await _start_load(plan, clients)
            await watch_load(plan.warmup, "warming up", clients.children, shown)
        await scraper.look()
        if hosts is None:
            shown.done(f"measuring for {plan.seconds:g} s")  # for a user who is about to stop a host
        await clients.ask("mark", step_s=step)
        start, processors = perf_counter(), hosts and Processors(hosts.children, clients.children)
        if not plan.warmup:  # after the mark, so that every operation counts
            await _start_load(plan, clients)
        with phase("measuring"):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(scraper.watch, step)
                async with trio.open_nursery() as window:
                    if hosts is not None:
                        window.start_soon(inflict, plan.faults, hosts.children, hosts.restart_last, events)
                    await watch_load(plan.seconds, "measuring", clients.children, shown)
                nursery.cancel_scope.cancel()
        others = processors.others_mean() if processors else 0.0
        shown.say("waiting for the last operations")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scraper.look)
            with deadline(FINISH_S + START_TIMEOUT_S, "the clients to stop"):
                results = await clients.ask("stop")
    target.next_number = max(each["next_number"] for each in results)
    usage = scraper.usage()
    if hosts is None:
        led = round(sum(each["leading"] for each in usage.values()))
        groups = len(target.boundaries) + 1 if target.is_database else max(0, led - 1)  # one is the directory
        plan = attrs.evolve(plan, hosts=scraper.host_count(), groups=groups)
    else:
        hosts.check_running()
    found = summary(plan, results, [*usage.values()])
    found |= {"host_names": [*usage], "leaders_per_host": [round(each["leading"]) for each in usage.values()]}
    if warnings := scraper.warnings():
        found["warnings"] = warnings
    if hosts is None:
        events = scraper.outages(start)
    if error := await _check(plan, clients, shown):
        found["errors"] = [f"the final check could not be made: {error}"]
    record = record_of(found, results, start, step, events)
    return {**record, "metrics": scraper.curves(start), "others": others, "counters": []}


async def _start_load(plan: Plan, clients: Workers) -> None:
    if plan.mode != "idle":
        for child, inflight in zip(clients.children, shares(plan.inflight, [1] * plan.clients), strict=True):
            await child.send({"do": "load", "inflight": inflight, "rate": (plan.rate or 0) / plan.clients})
        for child in clients.children:
            await child.receive()


async def _check(plan: Plan, clients: Workers, shown: Progress) -> str | None:
    """Returns why the cluster could not be asked, if so. Raises: ChildFailed, if writes are missing."""
    shown.say("checking the writes")
    try:
        with deadline(
            patience_s(plan.groups) + plan.records / RECORDS_PER_TIMEOUT_S, "the cluster to answer"
        ):
            answers = await clients.ask("applied", earlier=plan.age)
    except TookTooLong as error:
        return str(error)
    if errors := [each["error"] for each in answers if "error" in each]:
        return str(errors[0])
    if answers[0]["found"] is not None:
        verify([each["found"] for each in answers], plan.age)
    return None
