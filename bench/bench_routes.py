"""What does it cost to ask the wrong host for a key?

    python bench/bench_routes.py [--writes 1000] [--runs 9] [--record]

Six processes of the key-value store on loopback, with one group on three of them. One write of 16 bytes
after the other, through each of these in turn, so that all have the same moments:

leader      the host that leads the group
follower    one with a copy, which hands the write to the leader
other       one without: it sends the write to the leader's host
misled      the same with a table that is wrong on purpose (misled.py): it names another host without a copy
astray      the same, and made to forget where the group was found (astray.py): what that one detour costs
relay       no host: a process that only passes bytes on to the leader's host and back, with trio (relay.py)
bare relay  the same with nothing but two blocking sockets: what the machine takes for one more process

p5, p50     of the writes, and how much more that is than through the leader's host; p5 is nearest to what it
            costs where others leave the machine alone
staying     the same for a client that stays with one host for thirty writes, as clients do. Where each write
            takes another way, all other processes have had the processor since the last one
"""

from __future__ import annotations

import random
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path

import attrs
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figure, Others, arguments, percentile
from multiraft.cli.demo.changes import Changes
from multiraft.cli.demo.cluster import Cluster, ClusterHost, open_cluster
from multiraft.cli.demo.redis_door import RedisDoor
from multiraft.cli.demo.workload import write
from multiraft.cli.ports import free_ports
from multiraft.cli.scratch import scratch_folder

BEGIN, HOSTS = 3, 6
RELAY = str(Path(__file__).with_name("relay.py"))
WARMUP = 100
"""Writes through each host that are not counted."""
STAY = 30
"""Writes in a row through one host."""


async def placed(cluster: Cluster) -> dict[str, ClusterHost]:
    """Have all hosts join, the group stay where it was, and say which host is what."""
    changes = Changes(cluster)
    *_, other, misled, astray = cluster.hosts
    misled.program, astray.program = "bench.misled", "bench.astray"
    await cluster.wait_leaders(1)
    for host in (other, misled, astray):
        await cluster.start(host)
    await changes.wait(lambda found: len(found["hosts"]) == HOSTS)
    await changes.tell("settings", {"paused": True})
    carrying = [*cluster.hosts[:BEGIN]]
    await changes.tell("move", {"group": 1, "to": [host.listen for host in carrying]})
    numbers = {each["address"]: each["number"] for each in (await changes.look() or {})["hosts"]}
    target = sorted(numbers[host.listen] for host in carrying)
    await changes.wait(
        lambda found: found["groups"][0]["hosts"] == target and not found["waiting"], groups=True
    )
    status = await cluster.status(cluster.hosts[0])
    assert status is not None
    leader = next(each["leader"]["address"] for each in status["groups"] if each["id"] == 1)
    carrying.sort(key=lambda host: host.listen != leader)
    return {
        "leader": carrying[0],
        "follower": carrying[1],
        "other": other,
        "misled": misled,
        "astray": astray,
    }


@asynccontextmanager
async def relay_to(host: ClusterHost, kind: str) -> AsyncIterator[ClusterHost]:
    """The same host, behind a relay."""
    (port,) = free_ports(1)
    relayed = attrs.evolve(host, door=RedisDoor(f"127.0.0.1:{port}"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.run_process, [sys.executable, RELAY, kind, str(port), host.door.address])
        while await write(relayed, [(b"relay", b"")]) != ["ok"]:  # noqa: ASYNC110 - another process starts
            await trio.sleep(0.1)
        yield relayed
        await relayed.door.aclose()
        nursery.cancel_scope.cancel()


async def measured(hosts: dict[str, ClusterHost], writes: int, stay: int = 1) -> dict[str, list[float]]:
    """How long each write took, in milliseconds. `stay`: so many in a row go through one host."""
    found: dict[str, list[float]] = {name: [] for name in hosts}
    for first in range(0, WARMUP + writes, stay):
        # What a write leaves to be done falls on the next one, so none always comes behind the same.
        order = random.sample([*hosts.items()], len(hosts))
        for (name, host), number in product(order, range(first, first + stay)):
            began = trio.current_time()
            (outcome,) = await write(host, [(b"%s/%d" % (name.encode(), number), b"0123456789abcdef")])
            assert outcome == "ok", f"a write through the {name} failed"
            if number >= WARMUP:
                found[name].append(1e3 * (trio.current_time() - began))
    return {name: sorted(took) for name, took in found.items()}


async def once(writes: int) -> dict[str, dict[str, float]]:
    """The figures of one new cluster, by host."""
    with scratch_folder("routes", None) as folder:
        async with open_cluster(folder, HOSTS, begin=BEGIN) as cluster:
            hosts = await placed(cluster)
            async with relay_to(hosts["leader"], "trio") as relay, relay_to(hosts["leader"], "bare") as bare:
                others = Others()
                ways = {**hosts, "relay": relay, "bare relay": bare}
                found, staying = await measured(ways, writes), await measured(ways, writes, STAY)
    busy = round(others.percent(), 1)  # now that all hosts have ended, their own time is known
    rows = {name: {"others_percent": busy} for name in found}
    for name, figures in rows.items():
        for label, took, part in (("p5", found, 0.05), ("p50", found, 0.5), ("staying_p50", staying, 0.5)):
            figures[f"{label}_ms"] = percentile(took[name], part)
            figures[f"{label}_more_ms"] = figures[f"{label}_ms"] - percentile(took["leader"], part)
    return rows


async def main(writes: int, runs: int, bench: Bench) -> None:
    found = [await once(writes) for _ in range(runs)]
    for host, names in found[0].items():
        bench.keep({"host": host}, {name: Figure.of([run[host][name] for run in found]) for name in names})


if __name__ == "__main__":
    parser = arguments(__doc__, runs=1)
    parser.add_argument("--writes", type=int, default=1000, help="through each host; default: 1000")
    options = parser.parse_args()
    trio.run(main, options.writes, options.runs, Bench("routes", options))
