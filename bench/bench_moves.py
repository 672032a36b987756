"""How much longer than usual do clients wait while a host is lost, added or drained?

    python bench/bench_moves.py [--runs 5] [--groups 1000] [--rate 100] [--seconds 55] [--record]

The hosts and the writes of bench_spread.py. What a shared machine gives changes by the minute, and a p99
follows that far more than anything that the hosts do. So here each run compares two times that are next to
each other, and runs are many: a new cluster gets its copies spread, rests under load for `--seconds`, and
then one thing happens to it. A repair and a drain last as long as the rest, so a bad minute of the machine
falls on the one as often as on the other.

seconds   from the event until the cluster had settled again
usual     the p99 of the writes during the rest
p99       of those in these seconds; without the writes that wait for elections in the first after a kill
times     p99 by usual, of each run
stolen    the part of the machine that the hypervisor took, during the rest and after it
failed    writes without an answer of success, of those that count for the p99
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_spread import BEGIN, LOWERED, TIMEOUT_S, Looks, Watch, Write, add, next_victim, planned
from bench.measure import Bench, Figures, Stolen, arguments
from multiraft.cli.cluster import Cluster, divide, open_cluster
from multiraft.cli.scratch import scratch_folder
from multiraft.cli.workload import unicode_names

STILL_S = 5.0
"""The first spreading is over when no copy was sent anywhere for so long."""
WARM_S = 5.0
"""Writes of the first seconds do not count: they make connections."""

Event = Callable[[Looks, Watch], Awaitable[list[Write]]]
"""Lets something happen, and returns the writes that count once the cluster has settled."""


async def killed(changes: Looks, watch: Watch) -> list[Write]:
    victim, _, waits = await next_victim(changes)
    watch.begin("killed")
    await changes.lose(victim, ())
    return [each for each in watch.parts["killed"] if not waits(each)]


async def added(changes: Looks, watch: Watch) -> list[Write]:
    watch.begin("added")
    await add(changes, changes.cluster.hosts[-1])
    return watch.parts["added"]


async def drained(changes: Looks, watch: Watch) -> list[Write]:
    watch.begin("drained")
    await changes.drain(changes.cluster.hosts[-1])
    return watch.parts["drained"]


EVENTS: dict[str, Event] = {"host killed": killed, "host added": added, "host drained": drained}


async def spread_out(cluster: Cluster, groups: int, hosts: int) -> Looks:
    """Return when so many hosts have their share of so many groups. Without clients that takes seconds."""
    changes = Looks(cluster, TIMEOUT_S)
    await cluster.wait_leaders(1)
    await divide(cluster.hosts[0].client, (name for name, _ in unicode_names()), groups)
    await changes.join(cluster.hosts[BEGIN:hosts])
    before = None
    while (sent := planned(cluster)) != before:
        before = sent
        await trio.sleep(STILL_S)
    await changes.tell("settings", LOWERED)
    return changes


async def once(event: Event, options: argparse.Namespace) -> Figures:
    with scratch_folder("moves", None) as folder:
        async with open_cluster(folder, options.hosts, begin=BEGIN) as cluster:
            changes = await spread_out(cluster, options.groups, options.hosts - (event is added))
            watch = Watch(changes, options.rate, [])
            watch.begin("warming up")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch.write)
                nursery.start_soon(watch.sample)
                await trio.sleep(WARM_S)
                watch.begin("rest")
                stolen = Stolen()
                await trio.sleep(options.seconds)
                usual_stolen, stolen = stolen.percent(), Stolen()
                watch.begin("between")
                writes = await event(changes, watch)
                nursery.cancel_scope.cancel()
            usual, meanwhile = watch.seen(watch.parts["rest"]), watch.seen(writes)
            figures = {
                "seconds": trio.current_time() - min(each.due for each in writes),
                "usual_p99_ms": usual["p99_ms"],
                "p99_ms": meanwhile["p99_ms"],
                "p99_times": meanwhile["p99_ms"] / usual["p99_ms"],
                "usual_stolen_percent": usual_stolen,
                "stolen_percent": stolen.percent(),
                "failed": usual["failed"] + meanwhile["failed"],
            }
    print(event.__name__, *(f"{name}={value:.2f}" for name, value in figures.items()), file=sys.stderr)
    return figures


if __name__ == "__main__":
    parser = arguments(__doc__, runs=5, seconds=55.0)
    parser.add_argument("--hosts", type=int, default=6)
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--rate", type=float, default=100.0)
    options = parser.parse_args()
    size = {"hosts": options.hosts, "groups": options.groups}
    rows = [({"part": name, **size}, partial(trio.run, once, each, options)) for name, each in EVENTS.items()]
    Bench("moves", options).measure(rows, warmup=False)
