"""How do copies, leaders and load spread when hosts come, die and leave, and what do clients notice of it?

    python bench/bench_spread.py [--hosts 6] [--groups 1000] [--rate 100] [--still 600] [--record]

Processes of the key-value store on loopback, three copies of each group, a lowered time (a host is gone after
five seconds). Three hosts begin; others join; nothing happens for a while; the busiest is killed for good;
a new one is added in its place; one is drained, and stopped. So the kill and the drain each meet `--hosts`.
Meanwhile `--rate` writes a second of 16 bytes start at even distances, each to a key of its own, through the
host that stays from the first to the last. A row for each part:

seconds   until the cluster had settled again: all copies there, and every host with about its share
copies    how many were sent to other hosts, and how many had to be at least
uneven    by how much the host that is furthest from an even share is off, of copies and of leaders
p50, p99  of the writes, from the moment at which each was due; failed: those without an answer of success
stolen    the part of the machine that the hypervisor took
calm p99  of the writes in those seconds in which it took 2 % at most; left out where these are too few
led for   how long the drained host still led a group, to the second

What the killed host led has no leader until others are elected. Writes to these groups that are due in the
first second have a row of their own: they cannot but wait. The other rows are of all other traffic.

`--record` also keeps what each host carried and led, second by second, in results/spread.json: the plot.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import RESULTS, Bench, Figures, Row, Stolen, arguments, percentile
from multiraft.cli.changes import SETTINGS, Changes, Found
from multiraft.cli.checks import busiest_leader
from multiraft.cli.cluster import Cluster, ClusterHost, divide, open_cluster
from multiraft.cli.scratch import scratch_folder
from multiraft.cli.workload import unicode_names, write
from multiraft.cluster.settings import Settings
from multiraft.kv.ranges import Ranges, decode_key
from multiraft.types import KeyRange

BEGIN = 3
COPIES = 3
TIMEOUT_S = 1200.0
"""For each part."""
QUIET_S = 10.0
"""Nothing happens to the hosts for so long: what is usual."""
SETTLE_S = 3.0
"""Before that, as the hosts have just made all the groups."""
AGAIN_S = 60.0
"""Nothing happens for the second time, at most."""
SAMPLE_S = 1.0
CALM_PERCENT = 2.0
CALM_WRITES = 500
"""Fewer say nothing of a p99."""
LOWERED = {**SETTINGS, "spread_s": Settings().spread_s, "merge_after_s": 0}
"""The groups are small: after ten minutes they would unite."""
ELECTED_S = 1.0
"""After a kill. Nobody asks the hosts whom they have elected: to list all groups would hold the writes up."""


class Write(NamedTuple):
    """One write, and what became of it."""

    key: bytes
    due: float
    took_ms: float
    done: bool


class Looks(Changes):
    """Samples take what was looked at anyway. Each look holds up some writes, so all parts have as many."""

    latest: Found | None = None
    """Since the last sample."""

    async def look(self, *, groups: bool = False) -> Found | None:
        self.latest = await super().look(groups=groups)
        return self.latest


class Watch:
    """The writes, and what the cluster says of itself meanwhile."""

    def __init__(self, changes: Looks, rate: float, samples: list[Row]) -> None:
        self.parts: dict[str, list[Write]] = {}
        self.part = ""
        self.samples = samples
        self.began = trio.current_time()
        self._changes = changes
        self._rate = rate
        self._keys = [name for name, _ in unicode_names()]
        self._recent: list[Write] = []
        self._calm: set[Write] = set()
        """Those that ended in a second of which the hypervisor took next to nothing."""

    def begin(self, part: str) -> None:
        self.part = part
        self.parts[part] = []

    async def write(self) -> None:
        """Start writes at even distances, whatever becomes of those before."""
        due = trio.current_time()
        async with trio.open_nursery() as nursery:
            while True:
                due += 1 / self._rate
                await trio.sleep_until(due)
                nursery.start_soon(self._write, random.choice(self._keys) + b"/%f" % due, due)

    async def _write(self, key: bytes, due: float) -> None:
        part = self.part
        (outcome,) = await write(self._changes.steady, [(key, b"0123456789abcdef")])
        made = Write(key, due, 1e3 * (trio.current_time() - due), outcome == "ok")
        self.parts[part].append(made)
        self._recent.append(made)

    async def sample(self) -> None:
        while True:
            stolen = Stolen()
            await trio.sleep(SAMPLE_S)
            found = self._changes.latest or await self._changes.look()
            self._changes.latest = None
            if stolen.percent() <= CALM_PERCENT:
                self._calm.update(self._recent)
            recent, self._recent = sorted(each.took_ms for each in self._recent), []
            if found is not None:
                self.samples.append(
                    {
                        "at_s": round(trio.current_time() - self.began, 1),
                        "part": self.part,
                        "copies": {each["number"]: each["copies"] for each in found["hosts"]},
                        "leading": {each["number"]: each["leading"] for each in found["hosts"]},
                        "load": {each["number"]: each["load"] for each in found["hosts"]},
                        "p99_ms": round(percentile(recent, 0.99), 2) if recent else None,
                    }
                )

    def seen(self, writes: Sequence[Write]) -> Figures:
        """What clients noticed."""
        latencies = sorted(each.took_ms for each in writes)
        calm = sorted(each.took_ms for each in writes if each in self._calm)
        return {
            "p50_ms": percentile(latencies, 0.5),
            "p99_ms": percentile(latencies, 0.99),
            **({"calm_p99_ms": percentile(calm, 0.99)} if len(calm) >= CALM_WRITES else {}),
            "failed": sum(not each.done for each in writes),
        }

    def led_until(self, number: int) -> float:
        """When a sample first showed that the host led nothing any more, by trio's clock."""
        samples = self.samples
        last = max(place for place, each in enumerate(samples) if each["leading"].get(number))
        return self.began + float(samples[last + 1]["at_s"])


def planned(cluster: Cluster) -> int:
    """How many copies were sent to other hosts so far, as these log it: one that moves twice counts twice."""
    logs = (Path(host.log) for host in cluster.hosts)
    texts = (log.read_text(encoding="utf-8", errors="replace") for log in logs if log.exists())
    return sum(int(taken) for text in texts for taken in re.findall(r" planned moves .*taken=(\d+)", text))


async def uneven(changes: Changes, what: str) -> float:
    """By how much the host that is furthest from an even share is off, in percent of that."""
    found = await changes.look()
    up = {host.listen for host in changes.cluster.up}
    counts = [each[what] or 0 for each in (found or {"hosts": ()})["hosts"] if each["address"] in up]
    mean = sum(counts) / max(1, len(counts))
    return max((100 * abs(count - mean) / mean for count in counts if mean), default=0.0)


async def run(
    cluster: Cluster, groups: int, rate: float, still_s: float, samples: list[Row]
) -> list[tuple[Row, Figures]]:
    """The rows. `samples` is what the cluster says of itself, second by second."""
    rows: list[tuple[Row, Figures]] = []
    await cluster.wait_leaders(groups)
    changes = Looks(cluster, TIMEOUT_S)
    watch = Watch(changes, rate, samples)
    *hosts, spare = cluster.hosts

    async def part(name: str, work: Callable[[], Awaitable[object]], least: int) -> None:
        before = planned(cluster)
        watch.begin(name)
        began, stolen = trio.current_time(), Stolen()
        await work()
        seconds = trio.current_time() - began
        figures = {
            "seconds": seconds,
            "copies_moved": planned(cluster) - before,
            "copies_least": least,
            "copies_uneven": await uneven(changes, "copies"),
            "leaders_uneven": await uneven(changes, "leading"),
            **watch.seen(watch.parts[name]),
            "stolen_percent": stolen.percent(),
        }
        rows.append(({"part": name, "hosts": len(hosts), "groups": groups}, figures))
        print(f"{name}: {seconds:.0f} s", file=sys.stderr, flush=True)

    await trio.sleep(SETTLE_S)
    watch.begin("quiet")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.write)
        nursery.start_soon(watch.sample)
        await part("quiet", partial(trio.sleep, QUIET_S), 0)
        joining = hosts[BEGIN:]
        least = COPIES * groups * len(joining) // len(hosts)
        await part("hosts start", partial(changes.start, joining, LOWERED), 0)
        await part("rebalance", changes.share, least)
        await part("steady", partial(trio.sleep, still_s), 0)
        victim, share, waits = await next_victim(changes)
        await part("host killed", partial(changes.lose, victim, ()), share)
        row, figures = rows.pop()
        writes = watch.parts["host killed"]
        waited, others = [*filter(waits, writes)], [each for each in writes if not waits(each)]
        rows.append((row, {**figures, **watch.seen(others)}))
        rows.append(({**row, "part": "failover, first second"}, watch.seen(waited)))
        await part("host added", partial(add, changes, spare), COPIES * groups // len(hosts))
        await part("steady again", partial(trio.sleep, min(still_s, AGAIN_S)), 0)
        leaving = cluster.up[-2]
        before, began = await described(changes, leaving), trio.current_time()
        await part("host drained", partial(changes.drain, leaving), before["copies"])
        row, figures = rows.pop()
        rows.append((row, {**figures, "led_for_s": watch.led_until(before["number"]) - began}))
        nursery.cancel_scope.cancel()
    return rows


async def next_victim(changes: Changes) -> tuple[ClusterHost, int, Callable[[Write], bool]]:
    """The host that is to be killed now, how many copies it has, and which writes then cannot but wait."""
    ranges = await divided(changes)
    victim, led = await busiest_leader(changes.cluster, besides=changes.steady)
    share = (await described(changes, victim))["copies"]
    await trio.sleep(SAMPLE_S)  # what it took to find that one is over
    until = trio.current_time() + ELECTED_S
    return victim, share, lambda each: each.due < until and ranges.group_of(each.key) in led


async def add(changes: Changes, host: ClusterHost) -> None:
    """Start a host; return when it has its share."""
    await changes.start([host], LOWERED)
    await changes.share()


async def divided(changes: Changes) -> Ranges:
    """Which group has which keys."""
    found = await changes.look(groups=True)
    groups = {} if found is None else {each["id"]: each for each in found["groups"]}
    ranges = Ranges.of(
        {
            id_: KeyRange(decode_key(each["start"]), None if each["end"] is None else decode_key(each["end"]))
            for id_, each in groups.items()
        }
    )
    assert ranges is not None, "the cluster has settled"
    return ranges


async def described(changes: Changes, host: ClusterHost) -> Found:
    """What the cluster says of a host."""
    found = await changes.look()
    assert found is not None, "the cluster has settled"
    return next(each for each in found["hosts"] if each["address"] == host.listen)


async def once(options: argparse.Namespace) -> list[tuple[Row, Figures]]:
    groups: int = options.groups
    with scratch_folder("spread", None) as folder:
        async with open_cluster(folder, options.hosts + 1, begin=BEGIN) as cluster:
            await cluster.wait_leaders(1)
            await divide(cluster.hosts[0].client, (name for name, _ in unicode_names()), groups)
            samples: list[Row] = []
            try:
                return await run(cluster, groups, options.rate, options.still, samples)
            finally:
                if options.record:
                    text = json.dumps(samples) + "\n"
                    (RESULTS / "spread.json").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    parser = arguments(__doc__, runs=1)
    parser.add_argument("--hosts", type=int, default=6)
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--still", type=float, default=600.0, help="seconds; default: 600")
    parser.add_argument("--rate", type=float, default=100.0)
    options = parser.parse_args()
    Bench("spread", options).measure_parts(partial(trio.run, once, options))
