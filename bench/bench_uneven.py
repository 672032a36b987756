"""Do copies stay spread, and stay where they are, when some groups are written far more often than others?

    python bench/bench_uneven.py [--groups 1000] [--rate 2000] [--sigma 1] [--seconds 300] [--record]

Six processes of the key-value store on loopback, three copies of each group. Once all hosts have their share,
`--rate` writes a second begin, in pipelines of twenty, through each host in turn. How often a group is
written is drawn once, from a log-normal distribution: with `--sigma 1` the busiest of a thousand gets some
five hundred times the writes of the idlest. A row for the first `--seconds`, and one for as many after that:

copies    how many were sent to other hosts
uneven    by how much the host that is furthest from an even share is off at the end: of copies, of leaders,
          and of the writes to the groups that it leads
failed    writes without an answer of success
"""

from __future__ import annotations

import argparse
import random
import sys
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import accumulate, cycle
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_spread import BEGIN, LOWERED, TIMEOUT_S, planned, uneven
from bench.measure import Bench, Figures, Row, arguments
from multiraft.cli.changes import Changes
from multiraft.cli.cluster import Cluster, ClusterHost, divide, open_cluster
from multiraft.cli.scratch import scratch_folder
from multiraft.cli.workload import unicode_names, write
from multiraft.kv.ranges import Ranges

PIPELINE = 20
PIPELINES_MAX = 50
"""Under way at once. Beyond it the next one begins late."""


async def load(
    cluster: Cluster, keys: Sequence[bytes], rate: float, sigma: float, seen: Counter[str]
) -> None:
    """Write for ever. `keys` has one for each group; `seen` counts what became of the writes."""
    chance = random.Random(1)
    weights = list(accumulate(chance.lognormvariate(0, sigma) for _ in keys))
    places, due = trio.Semaphore(PIPELINES_MAX), trio.current_time()

    async def some(host: ClusterHost) -> None:
        chosen = chance.choices(keys, cum_weights=weights, k=PIPELINE)
        seen.update(await write(host, [(key, b"0123456789abcdef") for key in chosen]))
        places.release()

    async with trio.open_nursery() as nursery:
        for host in cycle(cluster.up):
            due += PIPELINE / rate
            await trio.sleep_until(due)
            await places.acquire()
            nursery.start_soon(some, host)


async def run(cluster: Cluster, options: argparse.Namespace) -> list[tuple[Row, Figures]]:
    names = [name for name, _ in unicode_names()]
    keys = [names[0], *Ranges.sampled(names, options.groups).boundaries]
    changes, seen, rows = Changes(cluster, TIMEOUT_S), Counter[str](), list[tuple[Row, Figures]]()
    await cluster.wait_leaders(1)
    await divide(cluster.hosts[0].client, names, options.groups)
    await changes.start(cluster.hosts[BEGIN:], LOWERED)
    await changes.share()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load, cluster, keys, options.rate, options.sigma, seen)
        for part in ("first period", "second period"):
            before = planned(cluster)
            await trio.sleep(options.seconds)
            figures = {
                "per_second": seen["ok"] / options.seconds,
                "copies_moved": planned(cluster) - before,
                "copies_uneven": await uneven(changes, "copies"),
                "leaders_uneven": await uneven(changes, "leading"),
                "load_uneven": await uneven(changes, "load"),
                "failed": seen.total() - seen["ok"],
            }
            seen.clear()
            row = {"part": part, "hosts": options.hosts, "groups": options.groups, "sigma": options.sigma}
            rows.append((row, figures))
        nursery.cancel_scope.cancel()
    return rows


async def once(options: argparse.Namespace) -> list[tuple[Row, Figures]]:
    with scratch_folder("uneven", None) as folder:
        async with open_cluster(folder, options.hosts, begin=BEGIN) as cluster:
            return await run(cluster, options)


if __name__ == "__main__":
    parser = arguments(__doc__, runs=1, seconds=300.0)
    parser.add_argument("--hosts", type=int, default=6)
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--rate", type=float, default=2000.0)
    parser.add_argument("--sigma", type=float, default=1.0)
    options = parser.parse_args()
    Bench("uneven", options).measure_parts(partial(trio.run, once, options))
