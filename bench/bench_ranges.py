"""What do clients notice when one range becomes many by itself, and one again?

    python bench/bench_ranges.py [--hosts 3 6] [--ranges 256] [--clients 24] [--seconds 30] [--record]

Hosts of the key-value store begin with a single range. Clients write and read keys from all over it, one
command at a time, through all hosts. After a while ranges may no longer be larger than one part in
so many of the data: they divide by themselves until there are as many as asked for, and spread over the
hosts. After another while all of them count as small, and they unite by themselves. Every command has to
succeed, and in the end every key is read back.

Three hosts share the machine's processors, so what counts is how much work there is. Their values are short
strings, so nearly all of that work is consensus. Six hosts get a small and equal part of a core each
(shares.py), so what counts is the busiest, as where each has a machine of its own. Their values are hashes of
50 fields, so the hosts with a copy have most of the work. Four clients are enough to use up the hosts of one
range. More only wait for each other, and that would hide how long keys wait for a split.

before_per_s    operations a second while there is one range
dividing_per_s  while it divides
spreading_per_s from then on, until each host has its share of the copies
many_per_s      once it has
uniting_per_s   while they unite
after_per_s     with one range again
worst_per_s     in the worst five seconds of all while they divide or unite
divided_s       from the first division to the last; and spread_s, united_s
before_ms_max   the slowest operation of all before; and so on
before_cpu_us   processor time of all hosts for each operation before; and so on. What a virtual machine gets
                of its processors changes by the minute, and throughput with it; this far less
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import mean

import attrs
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import RESULTS, Bench, Figures, RunFailed, arguments, percentile
from bench.shares import limited
from multiraft.cli.cluster import Cluster, open_cluster
from multiraft.cli.interrupt import run_async
from multiraft.cli.lab.watch import used
from multiraft.cli.scratch import scratch_folder
from multiraft.errors import MultiraftError

COPIES = 3
STRING_BYTES = 200
FIELD_BYTES = 20
LOAD_BATCH = 200
SPLIT_AFTER_S = 5
"""A third of the default. With less, hundreds of ranges are there before one has got to another host."""
WORST_S = 5
SHARE_LEAST = 0.85
"""A host has its share with so many of the copies that the average host has."""
PATIENCE_S = 2000.0
PARTS = ("before", "dividing", "spreading", "many", "uniting", "after")


@attrs.frozen
class Setup:
    """A cluster, and what it is to bear."""

    hosts: int
    percent: float
    """Of a core, that each host gets. 0: all share what there is."""
    ranges: int
    clients: int
    keys: int
    fields: int
    """Of the hash that each key has. 0: it has a string."""

    @property
    def data_bytes(self) -> int:
        return self.keys * (FIELD_BYTES * self.fields or STRING_BYTES)


SETUPS = {setup.hosts: setup for setup in (Setup(3, 0, 256, 24, 20_000, 0), Setup(6, 33, 256, 4, 1000, 50))}


@attrs.define
class Second:
    """What clients saw in one second."""

    ranges: int = 1
    is_even: bool = False
    """Each host has its share of the copies."""
    cpu_s: float = 0.0
    """What all hosts had used when it began, since they were started."""
    took_ms: list[float] = attrs.field(factory=list)


@attrs.define
class Load:
    """Its clients, and all that they know."""

    cluster: Cluster
    names: list[bytes]
    """Of the fields of each hash, which all get the same value. Empty: keys have strings."""
    known: dict[bytes, bytes] = attrs.field(factory=dict)
    seconds: list[Second] = attrs.field(factory=lambda: [Second()])
    stopping: bool = False

    async def fill(self, count: int) -> None:
        keys = sorted({b"%08x" % random.getrandbits(32) for _ in range(count)})
        for at in range(0, len(keys), LOAD_BATCH):
            await self._ask([self._write(key) for key in keys[at : at + LOAD_BATCH]], 0)

    def _read(self, key: bytes) -> Sequence[bytes]:
        return b"HGETALL" if self.names else b"GET", key

    def _write(self, key: bytes) -> Sequence[bytes]:
        if self.names:
            value = random.randbytes(FIELD_BYTES)
            return b"HMSET", key, *(word for name in self.names for word in (name, value))
        return b"SET", key, random.randbytes(STRING_BYTES)

    def _is_known(self, key: bytes, reply: object) -> bool:
        """Whether a read has found what was written last."""
        if not isinstance(reply, list):
            return reply == self.known[key]
        return sorted(reply[::2]) == self.names and set(reply[1::2]) == {self.known[key]}

    async def client(self, number: int, clients: int) -> None:
        """Each has keys of its own, so it knows what is in them."""
        keys = sorted(self.known)[number::clients]
        while not self.stopping:
            key = random.choice(keys)
            command = self._read(key) if random.random() < 0.5 else self._write(key)
            began = trio.current_time()
            await self._ask([command], random.randrange(len(self.cluster.hosts)))
            self.seconds[-1].took_ms.append(1000 * (trio.current_time() - began))

    async def _ask(self, commands: Sequence[Sequence[bytes]], host: int) -> None:
        replies = await self.cluster.hosts[host].door.ask(commands)
        if len(replies) != len(commands):
            raise RunFailed("a host closed a connection")
        for (name, key, *value), reply in zip(commands, replies, strict=True):
            if not (reply == b"OK" if value else self._is_known(key, reply)):
                raise RunFailed(f"{name!r} {key!r} was answered by {reply!r}")
            if value:
                self.known[key] = value[-1]

    async def watch(self) -> None:
        """Ask how the cluster is. A busy host takes its time to answer, so others count the seconds."""
        while not self.stopping:
            await trio.sleep(1)
            answer = await self.cluster.hosts[-1].client.get("/admin/cluster", params={"limit": 0})
            if answer.status_code == 200:
                found, second = answer.json(), self.seconds[-1]
                copies = [each["copies"] or 0 for each in found["hosts"]]
                second.ranges, second.is_even = found["total"], min(copies) >= SHARE_LEAST * mean(copies) > 0

    async def count_seconds(self) -> None:
        due = trio.current_time()
        while not self.stopping:
            due += 1
            await trio.sleep_until(due)
            self.seconds.append(attrs.evolve(self.seconds[-1], cpu_s=self._cpu_s(), took_ms=[]))

    def _cpu_s(self) -> float:
        return sum(found[0] for pid in pids(self.cluster) if (found := used(pid)) is not None)

    async def check(self) -> None:
        keys = sorted(self.known)
        for at in range(0, len(keys), LOAD_BATCH):
            host = at // LOAD_BATCH % len(self.cluster.hosts)
            await self._ask([self._read(key) for key in keys[at : at + LOAD_BATCH]], host)


def pids(cluster: Cluster) -> list[int]:
    return [host.child.process.pid for host in cluster.up if host.child is not None]


async def once(setup: Setup, seconds: float, record: bool) -> Figures:
    with scratch_folder("ranges", None) as folder:
        async with open_cluster(folder, setup.hosts, begin=1) as cluster:
            await gather(cluster)
            load = Load(cluster, [b"f%02d" % number for number in range(setup.fields)])
            await configure(cluster, split_bytes=0, split_operations=0, merge_after_s=0)
            await configure(cluster, split_after_s=SPLIT_AFTER_S)
            await load.fill(setup.keys)
            async with limited(pids(cluster), setup.percent), trio.open_nursery() as nursery:
                nursery.start_soon(load.watch)
                nursery.start_soon(load.count_seconds)
                for number in range(setup.clients):
                    nursery.start_soon(load.client, number, setup.clients)
                marks = [len(load.seconds)]

                async def until(there: Callable[[Second], bool], **settings: float) -> None:
                    """There are other settings, until they have had their effect."""
                    await configure(cluster, **settings)
                    while not there(load.seconds[-1]):  # noqa: ASYNC110 - in other processes
                        await trio.sleep(0.1)
                    marks.append(len(load.seconds))

                await trio.sleep(seconds)
                marks.append(len(load.seconds))
                await until(
                    lambda now: now.ranges >= setup.ranges, split_bytes=setup.data_bytes // setup.ranges
                )
                await until(lambda now: now.is_even, split_bytes=0)
                await trio.sleep(seconds)
                marks.append(len(load.seconds))
                await until(lambda now: now.ranges == 1, merge_after_s=1)
                await trio.sleep(seconds)
                load.stopping = True
            await load.check()
    if record:
        lines = [
            [
                each.ranges,
                len(each.took_ms),
                *(round(percentile(sorted(each.took_ms), at), 2) for at in (0.5, 0.99)),
            ]
            for each in load.seconds[1:-1]
            if each.took_ms
        ]
        path = trio.Path(RESULTS / f"ranges-{setup.hosts}.json")
        await path.write_text(json.dumps(lines) + "\n", encoding="utf-8")
    return figures_of(load.seconds, marks)


def figures_of(seconds: Sequence[Second], marks: Sequence[int]) -> Figures:
    """`marks`: where the clients began, and then each part but the first."""
    found: dict[str, float] = {}
    ends = (*marks[1:], len(seconds) - 1)
    for name, start, end in zip(PARTS, marks, ends, strict=True):
        if start == end:
            continue  # three hosts have their share all the time
        part = seconds[start:end]
        operations = sum(len(each.took_ms) for each in part)
        found[f"{name}_per_s"] = operations / len(part)
        found[f"{name}_cpu_us"] = 1e6 * (seconds[end].cpu_s - seconds[start].cpu_s) / max(1, operations)
        found[f"{name}_ms_max"] = max(max(each.took_ms, default=0) for each in part)
    counts = [len(each.took_ms) for each in seconds[marks[1] : marks[5]]]
    found["worst_per_s"] = min(
        sum(counts[at : at + WORST_S]) / WORST_S for at in range(max(1, len(counts) - WORST_S + 1))
    )
    found["divided_s"], found["spread_s"] = marks[2] - marks[1], marks[3] - marks[2]
    found["united_s"] = marks[5] - marks[4]
    return found


async def gather(cluster: Cluster) -> None:
    """Have the others join the first host, and enough of them carry the range too."""
    first, *others = cluster.hosts
    await cluster.wait_leaders(1)
    for host in others:
        await cluster.start(host)
    while True:
        answer = await first.client.get("/admin/cluster")
        found = answer.json() if answer.status_code == 200 else {"hosts": []}
        if (
            len(found["hosts"]) == len(cluster.hosts)
            and sum(each["copies"] for each in found["hosts"]) == COPIES
            and not found["waiting"]
        ):
            return
        await trio.sleep(0.1)


async def configure(cluster: Cluster, **settings: float) -> None:
    answer = await cluster.hosts[0].client.post("/admin/cluster/settings", json=settings)
    if answer.status_code != 200:
        raise RunFailed(answer.text)


def run(setup: Setup, seconds: float, record: bool) -> Figures:
    """Raises: RunFailed, when a command fails or it takes unreasonably long."""

    async def bounded() -> Figures:
        with trio.fail_after(PATIENCE_S):
            return await once(setup, seconds, record)

    try:
        return run_async(bounded)
    except trio.TooSlowError:
        raise RunFailed(f"given up after {PATIENCE_S:.0f} s") from None
    except MultiraftError as error:
        raise RunFailed(str(error)) from None


def main() -> None:
    parser = arguments(__doc__, runs=1, seconds=30)
    parser.add_argument("--hosts", type=int, nargs="+", choices=SETUPS, default=list(SETUPS))
    parser.add_argument("--ranges", type=int, help="instead of 256")
    parser.add_argument("--clients", type=int, help="instead of 24 for three hosts, and 4 for six")
    options = parser.parse_args()
    rows = []
    for hosts in options.hosts:
        setup = SETUPS[hosts]
        setup = attrs.evolve(
            setup, ranges=options.ranges or setup.ranges, clients=options.clients or setup.clients
        )
        rows.append((attrs.asdict(setup), partial(run, setup, options.seconds, options.record)))
    Bench("ranges", options).measure(rows, warmup=False)


if __name__ == "__main__":
    main()
