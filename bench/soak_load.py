"""The mixed load of bench_soak.py. Each client is a generator that checks its replies and yields per round.

The live data stays at about 100 MB, while about 1 MB is written and dies every second.
"""

from __future__ import annotations

import random
from base64 import b64decode
from collections.abc import Callable, Generator
from itertools import count
from typing import Any

import httpx
import redis

from multiraft import sync

BOUNDARIES = ["feed", "large10", "queue"]
LARGE = random.Random(1).randbytes(1_000_000)
KEYS = [f"large{number:02}" for number in range(20)]
RETENTION_S = 40


def _redis(address: str) -> Any:
    return redis.Redis.from_url(f"redis://{address}", socket_timeout=60)


def large_reads(http: str, resp: str) -> Generator[None, None, None]:
    """20 MB from two ranges, over HTTP and Redis in turn."""
    with _redis(resp) as client, httpx.Client(trust_env=False, timeout=60) as web:
        for key in KEYS:
            web.put(f"http://{http}/kv/{key}", content=LARGE).raise_for_status()
        while True:
            reply = web.post(f"http://{http}/batch", json={"reads": KEYS}).raise_for_status()
            assert [*map(b64decode, reply.json()["values"])] == [LARGE] * len(KEYS)
            yield
            assert client.mget(KEYS) == [LARGE] * len(KEYS)
            yield


def large_writes(http: str, _: str) -> Generator[None, None, None]:
    """Connected transactions of 7 MB."""

    def write(tx: Any) -> None:
        for key in random.sample(KEYS, 7):
            tx.put(key.encode(), LARGE)

    with sync.connect([http], timeout_s=60) as db:
        while True:
            db.transact(write)
            yield


def queues(_: str, resp: str) -> Generator[None, None, None]:
    """One queue is consumed with a backlog, partly by a script. Another grows until it is deleted."""
    with _redis(resp) as client:
        client.delete("queue")
        for number in count():
            jobs = [b"%08d" % number + random.randbytes(10_000) for _ in range(10)]
            client.rpush("queue", *jobs)
            client.rpush("queue-unread", *jobs)
            if number >= 100:
                taken = [client.blpop("queue", 10)[1], *client.lpop("queue", 8)]
                taken.append(client.eval("return redis.call('LPOP', KEYS[1])", 1, "queue"))
                assert [int(each[:8]) for each in taken] == [number - 100] * 10
            if number % 150 == 0:
                client.delete("queue-unread")
            yield


def expiring(_: str, resp: str) -> Generator[None, None, None]:
    """Strings and hashes under names that never repeat."""
    with _redis(resp) as client:
        for number in count():
            pipeline = client.pipeline(transaction=False)
            for each in range(100):
                pipeline.set(f"cache{number}.{each}", random.randbytes(1000), ex=20)
            pipeline.hset(f"session{number}", mapping={each: random.randbytes(1000) for each in range(50)})
            assert all(pipeline.expire(f"session{number}", 20).execute())
            yield


def feeds(http: str, _: str) -> Generator[None, None, None]:
    """One feed stays open, and one over server-sent events resumes from its cursor in each round."""
    with sync.connect([http], timeout_s=60) as db, httpx.Client(trust_env=False, timeout=60) as web:
        db.retain_changes(b"feed", b"feee", RETENTION_S)
        feed, query = db.changes(b"feed", b"feee"), {"start": "feed", "end": "feee", "follow": "false"}
        for number in count():
            db.put(b"feed%d" % (number % 10), value := random.randbytes(100_000))
            next(page for page in feed if any(each.value == value for each in page.changes))
            text = web.get(f"http://{http}/changes", params=query).raise_for_status().text
            assert f'"feed{number % 10}"' in text
            query["after"] = text.rpartition("id: ")[2].partition("\n")[0]
            yield


Client = Callable[[str, str], Generator[None, None, None]]
CLIENTS: dict[Client, float] = {large_reads: 10, large_writes: 15, queues: 0.5, expiring: 1, feeds: 1}
"""With the seconds per round."""
