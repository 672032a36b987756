"""Expiry with wrong clocks."""

import time
from contextlib import closing

import pytest
import trio

from multiraft.kv.config import RedisPort
from multiraft.ranges.machine.keyspace import PURGE_KEYS
from multiraft.ranges.model.commands import REWIND
from multiraft.ranges.model.outcomes import AHEAD
from multiraft.types import Member
from tests.kv.hosts import open_one, three_hosts, wait_ready
from tests.kv.redis.servers import Client
from tests.ranges.machines import (
    ask,
    encode,
    encode_operations,
    named,
    open_machines,
)
from tests.ranges.test_state import entries

NOW, YEAR = 1_800_000_000_000, 365 * 86_400_000
REDIS = RedisPort(address="127.0.0.1:0")


def put(key, expires):
    return ["put", key, b"v", expires, False, None, False]


async def call(served, *words):
    def run():
        with closing(Client(int(served.redis.rpartition(":")[2]))) as client:
            return client(*words)

    return await trio.to_thread.run_sync(run)


async def until_stored(served, *words):
    with trio.fail_after(30):
        while (reply := await call(served, *words)) != b"OK":
            assert "clock" in str(reply)
            await trio.sleep(0.05)


@pytest.mark.parametrize("batch", [1, 2, 3, 6])
def test_rewind_deletes_expired_keys_first_however_entries_are_batched(tmp_path, request, batch):
    machines = open_machines(tmp_path)
    request.addfinalizer(machines.close)
    machine, keys = machines(1), [b"%d" % n for n in range(2 * PURGE_KEYS)]
    log = entries(
        [
            encode_operations(NOW, [put(key, NOW + 10 + int(key)) for key in keys] + [put(b"kept", NOW + 5)]),
            encode_operations(NOW + YEAR, [put(b"kept", NOW + 2 * YEAR)]),
            encode(REWIND, b"a", NOW),
            encode_operations(NOW, [put(b"late", NOW + 1)]),
            encode(REWIND, b"a", NOW),
            encode(REWIND, b"a", NOW),
        ]
    )
    results = [each for at in range(0, len(log), batch) for each in machine.apply(log[at : at + batch])]
    assert results[2:] == [False, [[AHEAD, NOW + YEAR]], False, True]
    reopened = machines(1)
    assert reopened.keys.time == NOW
    assert named(reopened) == [b"kept"]
    assert ask(reopened, "get", b"kept") == b"v"


@pytest.mark.slow
async def test_single_host_recovers_when_its_clock_is_corrected(tmp_path, monkeypatch):
    async with open_one(tmp_path, redis=REDIS) as (served, http):
        await wait_ready(http)
        assert await call(served, "SET", "a", "old", "EX", 3600) == b"OK"
        with monkeypatch.context() as patch:
            patch.setattr(served.host._scheduler.clocks, "_wall_s", lambda: time.time() + YEAR / 1000)
            assert await call(served, "INCR", "b") == 1
        await until_stored(served, "SET", "c", "mine", "NX", "EX", 600)
        assert await call(served, "SET", "c", "yours", "NX", "EX", 600) is None
        assert await call(served, "MGET", "a", "b", "c") == [None, b"1", b"mine"]


@pytest.mark.slow
async def test_outlier_expires_nothing_before_or_after_it_meets_a_peer(tmp_path):
    configs = three_hosts(tmp_path, leader_wait_s=3)[:2]
    options = {"members": [Member(n, each.listen) for n, each in enumerate(configs, 1)], "redis": REDIS}
    async with open_one(configs[0], **options) as (a, one), open_one(configs[1], **options) as (_, two):
        await wait_ready(one, two)
        assert await call(a, "SET", "a", "kept", "EX", 3600) == b"OK"
    async with open_one(configs[0], **options) as (a, one):
        a.host._scheduler.clocks._wall_s = lambda: time.time() + YEAR / 1000
        assert str(await call(a, "INCR", "b")).startswith("TRYAGAIN no group")
        async with open_one(configs[1], **options) as (b, two):
            await wait_ready(one, two)
            assert await call(a, "INCR", "b") == 1
            assert await call(a, "GET", "a") == await call(b, "GET", "a") == b"kept"
            assert abs(int((await call(a, "TIME"))[0]) - time.time()) < 600
