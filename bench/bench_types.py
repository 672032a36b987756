"""How fast are lists, sets and sorted sets, and does their size matter?

    python bench/bench_types.py [--only rate|size] [--hosts 3] [--elements 1000000] [--record]

rate  redis-benchmark with 50 clients and random keys or members, without and with pipelining.
size  One client sends one command at a time to three keys in turn: one with 1,000 elements, one with
      `--elements`, and one that has 1,000 left after that many pops. Figures are median latencies.
"""

import csv
import random
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from statistics import median

import redis
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import Bench, Figures, Row, arguments
from multiraft.cli.demo.cluster import open_cluster
from multiraft.cli.interrupt import run_async
from multiraft.cli.scratch import scratch_folder

SMALL = 1000
SAMPLES = 500
WRITES = ("SET key:N x", "LPUSH list N", "SADD set N", "ZADD zset N N")
TYPES = (
    ("LPUSH", "{member}", "RPOP", ["LRANGE {key} 0 9"]),
    ("SADD", "{member}", "SPOP", ["SISMEMBER {key} {old}"]),
    (
        "ZADD",
        "{score} {member}",
        "ZPOPMIN",
        ["ZSCORE {key} {old}", "ZRANGEBYSCORE {key} {score} inf LIMIT 0 10"],
    ),
)
"""For each type: the command that adds, its arguments per element, the command that pops, and reads."""


async def rates(port: str) -> list[tuple[Row, Figures]]:
    rows: list[tuple[Row, Figures]] = []
    for pipeline, requests in ((1, 20_000), (16, 60_000)):
        per_s: list[float] = []
        for write in WRITES:
            command = f"redis-benchmark -h 127.0.0.1 -p {port} --csv -r 1000000 -n {requests} -P {pipeline}"
            words = [*command.split(), *write.replace("N", "__rand_int__").split()]
            done = await trio.run_process(words, capture_stdout=True, capture_stderr=True)
            per_s.append(float([*csv.reader(done.stdout.decode().splitlines())][-1][1]))
            figures = {"per_s": per_s[-1], "percent_of_set": 100 * per_s[-1] / per_s[0]}
            rows.append(({"command": write.split()[0], "pipeline": pipeline}, figures))
    return rows


def sizes(port: str, elements: int) -> list[tuple[Row, Figures]]:
    chance = random.Random(1)
    counts = {"small": SMALL, "large": elements, "popped": elements + SMALL}
    took: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def words(template: str, key: str, member: int) -> list[str]:
        return template.format(
            key=key, member=member, old=chance.randrange(counts[key]), score=chance.random()
        ).split()

    with redis.Redis("127.0.0.1", int(port), socket_timeout=60) as client:
        for add, element, pop, reads in TYPES:
            client.delete(*counts)
            for key, count in counts.items():
                for start in range(0, count, SMALL):
                    client.execute_command(
                        add,
                        key,
                        *(word for n in range(start, start + SMALL) for word in words(element, key, n)),
                    )
            for _ in range(0, elements, SMALL):
                client.execute_command(pop, "popped", SMALL)
            for sample in range(1, SAMPLES + 1):
                for template in (f"{add} {{key}} {element}", *reads, f"{pop} {{key}}"):
                    for key in chance.sample([*counts], len(counts)):
                        command, began = words(template, key, -sample), time.perf_counter()
                        client.execute_command(*command)
                        took[command[0]][f"{key}_us"].append((time.perf_counter() - began) * 1e6)
    return [
        ({"command": name, "elements": elements}, {key: median(times) for key, times in by_key.items()})
        for name, by_key in took.items()
    ]


async def once(part: str, hosts: int, elements: int) -> list[tuple[Row, Figures]]:
    with scratch_folder("types") as folder:
        async with open_cluster(folder, hosts, begin=hosts) as cluster:
            await cluster.wait_leaders(1)
            with trio.fail_after(60):
                while not (await cluster.hosts[0].client.get("/ready")).is_success:  # noqa: ASYNC110 - another process
                    await trio.sleep(0.1)
            port = cluster.hosts[0].door.address.rpartition(":")[2]
            rows = await (rates(port) if part == "rate" else trio.to_thread.run_sync(sizes, port, elements))
    return [({"hosts": hosts, **row}, figures) for row, figures in rows]


def main() -> None:
    parser = arguments(__doc__)
    parser.add_argument("--only", choices=["rate", "size"])
    parser.add_argument("--hosts", type=int, default=3)
    parser.add_argument("--elements", type=int, default=1_000_000)
    options = parser.parse_args()
    bench = Bench("types", options)
    for part in [options.only] if options.only else ["rate", "size"]:
        bench.measure_parts(partial(run_async, partial(once, part, options.hosts, options.elements)))


if __name__ == "__main__":
    main()
