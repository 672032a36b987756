"""What happens during a measured window: load by the hosts' own ticks, processors and memory from outside."""

from __future__ import annotations

import itertools
import math
import os
import resource
from bisect import bisect_right
from collections.abc import Sequence
from time import perf_counter
from typing import Any

import attrs
import trio

from multiraft.cli.children import Child
from multiraft.cli.lab.machine import jiffies
from multiraft.cli.lab.meter import Latencies, Tick, merged, quantile_ms
from multiraft.runtime import system

POINTS = 80
"""Of a curve over the window, about; none is nearer to the next than STEP_S_MIN."""
STEP_S_MIN = 0.25
BUCKETS_PER_DECADE = 10
"""Of the histogram of latencies, whose buckets grow by the same factor."""


def step_s(seconds: float) -> float:
    """The time between two points of a curve over a window of `seconds`."""
    return max(STEP_S_MIN, seconds / POINTS)


@attrs.frozen
class Look:
    """What all processes had used at one moment."""

    at: float
    cpu_s: list[float | None]
    """By host; None: its process is gone."""
    rss_mib: list[float | None]
    written_mib: list[float | None]
    """To disks since its start; None, too, where the system does not say."""
    busy_s: float
    """Of the whole machine."""
    own_s: float
    """Of this process, which conducts, and of its clients."""


class Processors:
    """Looks at the hosts' processes from outside, so that one that stands still or dies is seen as well."""

    def __init__(self, children: Sequence[Child], clients: Sequence[Child] = ()) -> None:
        self._clients = clients
        self._children = children  # the caller's list: whoever is started again takes the old one's place
        self._looks = [self._look()]

    async def watch(self, step: float) -> None:
        """Look every `step` seconds, until cancelled."""
        while True:
            await trio.sleep(step)
            self._looks.append(self._look())

    def curves(self, start: float) -> dict[str, Any]:
        """Per cent of a core and MiB by host, and processors that others took. `start`: by perf_counter."""
        self._looks.append(self._look())
        # The last look may follow its neighbour at once: a rate over next to no time says nothing.
        looks = [self._looks[0]]
        looks += [each for each in self._looks[1:] if each.at - looks[-1].at > STEP_S_MIN / 2]
        pairs = list(itertools.pairwise(looks))
        hosts = range(len(self._children))
        return {
            "t": [round(now.at - start, 2) for _, now in pairs],
            "cpu_percent": [[_cpu_percent(before, now, host) for before, now in pairs] for host in hosts],
            "rss_mib": [[now.rss_mib[host] for _, now in pairs] for host in hosts],
            "written_mib": [[_written(before, now, host) for before, now in pairs] for host in hosts],
            "others": [others(before, now) for before, now in pairs],
        }

    def others_mean(self) -> float:
        """Processors that others took, in the mean over the whole window."""
        return others(self._looks[0], self._look())

    def _look(self) -> Look:
        pids = [
            None if child.process.returncode is not None else child.process.pid for child in self._children
        ]
        found = [None if pid is None else used(pid) for pid in pids]
        own = resource.getrusage(resource.RUSAGE_SELF)
        clients = filter(None, (used(each.process.pid) for each in self._clients))
        return Look(
            at=perf_counter(),
            cpu_s=[None if each is None else each[0] for each in found],
            rss_mib=[None if each is None else each[1] for each in found],
            written_mib=[None if pid is None else _written_mib(pid) for pid in pids],
            busy_s=jiffies()[0] / os.sysconf("SC_CLK_TCK"),
            own_s=own.ru_utime + own.ru_stime + sum(cpu_s for cpu_s, _ in clients),
        )


def used(pid: int) -> tuple[float, float] | None:
    """Processor time in seconds and resident MiB (proc(5) stat); None: it has ended."""
    fields = system.read_proc(f"{pid}/stat").rpartition(")")[2].split()  # the name may hold anything
    if not fields or fields[0] in "ZX":
        return None
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return cpu_s, round(int(fields[21]) * resource.getpagesize() / 2**20, 1)


def _written_mib(pid: int) -> float | None:
    """What a process had written to disks since its start (proc(5) io); None: gone, or not told."""
    fields = dict(line.split(": ") for line in system.read_proc(f"{pid}/io").splitlines())
    return int(fields["write_bytes"]) / 2**20 if fields else None


def used_since(first: float | None, last: float | None) -> float | None:
    """What a host's process used between two looks; None: it was not there."""
    if last is None:
        return None
    # Less than before: another process is in its place, and all that it used is since then.
    return last if first is None or last < first else last - first


def _cpu_percent(before: Look, now: Look, host: int) -> float | None:
    spent = used_since(before.cpu_s[host], now.cpu_s[host])
    return None if spent is None else round(100 * spent / (now.at - before.at), 1)


def _written(before: Look, now: Look, host: int) -> float | None:
    written = used_since(before.written_mib[host], now.written_mib[host])
    return None if written is None else round(written / (now.at - before.at), 2)


def others(before: Look, now: Look) -> float:
    """Processors that neither the hosts nor this process used; what a hypervisor took counts."""
    ours = sum(used_since(*pair) or 0.0 for pair in zip(before.cpu_s, now.cpu_s, strict=True))
    spent = now.busy_s - before.busy_s - ours - (now.own_s - before.own_s)
    return round(max(0.0, spent / max(now.at - before.at, 1e-9)), 2)


def load_curves(results: Sequence[dict[str, Any]], start: float, step: float) -> dict[str, Any]:
    """Operations a second, failures and latencies over the window, of all processes.

    Args:
        results: What `Meter.measured` said in each.
        start: The beginning by perf_counter.
        step: Seconds of a point.
    """
    ticks = [[Tick(*tick) for tick in each["ticks"]] for each in results]
    end = min(each[-1].at for each in ticks)
    count = max(1, round((end - start) / step))
    edges = [start + (end - start) * place / count for place in range(count + 1)]
    done = [sum(_at(each, edge) for each in ticks) for edge in edges]
    found, failed = [Latencies() for _ in range(count)], [0] * count
    for own, result in zip(ticks, results, strict=True):
        for (before, now), pairs in zip(itertools.pairwise(own), result["steps"], strict=True):
            place = min(count - 1, max(0, bisect_right(edges, (before.at + now.at) / 2) - 1))
            found[place].update(merged([pairs]))
            failed[place] += now.failures - before.failures
    width = (end - start) / count
    return {
        "t": [round(edge - start, 2) for edge in edges[1:]],
        "per_second": [round((after - before) / width, 1) for before, after in itertools.pairwise(done)],
        "failed": failed,
        **{
            name: [quantile_ms(latencies, fraction) for latencies in found]
            for name, fraction in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
        },
    }


def _at(ticks: Sequence[Tick], moment: float) -> float:
    """Operations done by then, on a line between the ticks around it."""
    place = bisect_right(ticks, moment, key=lambda tick: tick.at)
    if place == 0:
        return ticks[0].operations
    if place == len(ticks):
        return ticks[-1].operations
    (before, done, _), (after, more, _) = ticks[place - 1], ticks[place]
    return done + (more - done) * (moment - before) / (after - before)


def histogram(latencies: Latencies) -> dict[str, Any]:
    """Samples by buckets: number n from 0 counts those from 10 ** ((first + n) / per_decade) µs on."""
    if not latencies:
        return {"per_decade": BUCKETS_PER_DECADE, "first": 0, "counts": []}
    places = {us: math.floor(math.log10(us) * BUCKETS_PER_DECADE) for us in latencies}
    first = min(places.values())
    counts = [0] * (max(places.values()) - first + 1)
    for us, place in places.items():
        counts[place - first] += latencies[us]
    return {"per_decade": BUCKETS_PER_DECADE, "first": first, "counts": counts}
