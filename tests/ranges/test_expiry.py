"""A transaction sees all keys at one time, and keeps none from expiring. On a simulated host."""

from itertools import count, pairwise

import pytest
import trio

from multiraft.kv import types
from multiraft.kv.redis.server import Server
from multiraft.kv.redis.session import Session
from multiraft.ranges import function
from multiraft.ranges.model.commands import Expire
from multiraft.ranges.transactions import coordinator
from tests.ranges.simulated_cluster import simulated
from tests.ranges.test_programs import FUNCTIONS, add, clock, delay_requests, lease, look, send, store

pytestmark = pytest.mark.slow


@function("stamp")
def stamp(item):
    return add(item, 1), item.now_ms


async def start(fleet):
    functions = [*types.FUNCTIONS, *FUNCTIONS.values(), stamp]
    return (await fleet.start(1, (b"g", b"p"), functions=functions))[0].server


def delay(fleet, monkeypatch, seconds):
    """Hold back requests by `seconds`, and by twice that for the last range."""
    delay_requests(fleet, monkeypatch, lambda key: seconds * (1 + (key >= b"p")))


async def read(tx, how, key):
    return await tx.get(key) if how == "get" else dict(await tx.scan(key, key + b"\0")).get(key)


@pytest.mark.parametrize("how", ["get", "scan"])
@simulated
async def test_overlapping_readers_do_not_keep_an_item_alive(fleet, monkeypatch, how):
    async def body(tx):
        value = await read(tx, how, b"z")
        await trio.sleep(0.3)
        return value

    async def client():
        began = db.now_ms()
        found[began] = await db.transact(body)

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    db, found = await start(fleet), {}
    expiry = await db.call(lease, b"z", b"session", 1000)
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(client)
            await trio.sleep(0.1)
            assert db.now_ms() < expiry or await db.get(b"z") is None
    assert {value for began, value in found.items() if began < expiry - 100} == {b"session"}
    assert {value for began, value in found.items() if began >= expiry} == {None}


@simulated
async def test_nobody_sees_an_expiry_before_the_writes_of_one_who_saw_the_item(fleet, monkeypatch):
    async def body(tx):
        tx.put(b"a", await tx.get(b"z"))
        await trio.sleep(1)

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    db = await start(fleet)
    await db.call(lease, b"z", b"holder", 300)
    fleet.nursery.start_soon(db.transact, body)
    await trio.sleep(0.5)
    assert [await db.get(b"z"), await db.get(b"a")] == [None, b"holder"]


@pytest.mark.parametrize("optimistic", [0, 3])
@pytest.mark.parametrize("how", ["get", "scan"])
@simulated
async def test_items_with_one_expiry_vanish_together(fleet, monkeypatch, optimistic, how):
    async def body(tx, first, writes):
        alive = await tx.query(clock, b"b") < expiry if first == "clock" else bool(await read(tx, how, b"a"))
        await trio.sleep(0.2)
        if writes:
            tx.put(b"h", b"")
        return alive, bool(await read(tx, how, b"z"))

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", optimistic)
    db = await start(fleet)
    for first in ("item", "clock"):
        for writes in (False, True):
            expiry, _ = await db.batch([(lease, b"a", b"1", 150), (lease, b"z", b"1", 150)])
            assert await db.transact(body, first, writes) == (False, False)


@pytest.mark.parametrize("how", ["read", "write", "scan", "other keys each time"])
@simulated
async def test_a_transaction_finishes_while_its_items_keep_expiring(fleet, monkeypatch, how):
    async def body(tx):
        if how == "scan":
            found = dict(await tx.scan(b"", None))
            return [[found.get(key)] for key in keys]
        found = await tx.preview_many([(look, key) for key in keys])
        await tx.get(b"y%d" % next(attempts))
        return found

    db, attempts = await start(fleet), count()
    keys = [b"%c%03d" % (b"ahz"[at % 3], at) for at in range(300)]
    await db.batch([(store, key, b"1", db.now_ms() + 10 * at) for at, key in enumerate(keys, 5)])
    delay(fleet, monkeypatch, 0.03)
    calls = [(look, key) for key in keys] + [(add, b"b", 1)] * (how == "write")
    results = await (db.batch(calls) if how in ("read", "write") else db.transact(body))
    alive = [each[0] is not None for each in results[:300]]
    assert (alive[0], alive[-1], alive) == (False, True, sorted(alive))


@simulated
async def test_the_calls_of_a_batch_get_one_time_that_never_goes_back_for_a_key(fleet):
    async def client(keys):
        for _ in range(15):
            results = await db.batch([(stamp, key) for key in keys])
            assert len({now for _, now in results}) == 1
            for key, result in zip(keys, results, strict=True):
                stamps[key].append(result)

    db, stamps = await start(fleet), {b"a": [], b"z": []}
    async with trio.open_nursery() as nursery:
        for keys in ([b"a"], [b"z"], [b"a", b"z"], [b"z", b"a"]):
            nursery.start_soon(client, keys)
    assert all(a[1] <= b[1] for each in stamps.values() for a, b in pairwise(sorted(each)))


@simulated
async def test_writes_to_other_keys_do_not_repeat_a_transaction_that_uses_the_time(fleet):
    async def body(tx):
        first = await tx.preview(stamp, b"a")
        await db.batch([(add, b"b", 1), (add, b"y", 1)])
        return first, await tx.preview(stamp, b"z")

    db = await start(fleet)
    await db.batch([(add, b"a", 1), (add, b"z", 1)])
    await trio.sleep(0.1)
    first, second = await db.transact(body)
    assert (first, db.statistics().conflicts) == (second, 0)


@pytest.mark.parametrize("other", ["INCR y", "INCR a", "MSETNX a 1"])
@simulated
async def test_a_slow_multi_leaves_no_counter_without_its_expiry(fleet, monkeypatch, other):
    session = Session(Server(await start(fleet), fleet.nursery), 1)
    delay(fleet, monkeypatch, 0.1)
    for command in ("MULTI", "SET z 10 PX 20 NX", "INCR z", "PTTL z", other):
        await send(session, *command.split())
    assert await send(session, "EXEC") == [b"OK", 11, 20, 1]
    assert await send(session, "TTL", "z") == -2


@pytest.mark.parametrize("key", [b"a", b"h", b"z"])
@pytest.mark.parametrize("ahead", [b"a", b"h", b"z"])
@simulated
async def test_a_failed_body_is_reported_after_receipts_from_the_future_have_expired(
    fleet, monkeypatch, key, ahead
):
    """Such ids leave a range's horizon above those of a host whose clock is right."""

    async def body(tx):
        await tx.get(key)
        raise LookupError

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    db = await start(fleet)
    await db.put(key, b"1")
    proposer, future = db._local.sender.proposer, (db.now_ms() * 2000).to_bytes(8) + bytes(8)
    await proposer.settle(ahead, future)
    await proposer.repeatable(Expire(ahead, ids=[future]))
    with pytest.raises(LookupError):
        await db.transact(body, idempotency_key=b"once")
