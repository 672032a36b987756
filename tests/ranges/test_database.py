"""Items, functions and idempotency keys on real hosts."""

import uuid

import pytest
import trio

from multiraft import ConfigError, HostClosed, StateMachine
from multiraft.cluster import open_cluster
from multiraft.engine.groups.later import Later
from multiraft.ranges import (
    Abort,
    FunctionFailed,
    IdempotencyError,
    TransactionTooLarge,
    UnknownFunction,
    function,
    open_database,
)
from multiraft.ranges.upkeep import housekeeping
from tests.ranges.hosts import (
    FUNCTIONS,
    add,
    config,
    lease,
    listed,
    misbehave,
    one_host,
    pending,
    push,
    reshape,
    two_hosts,
    until,
)

pytestmark = pytest.mark.slow


async def test_items_survive_splits_merges_and_a_restart(tmp_path):
    settings, values = config(tmp_path), [b"%d" % n for n in range(3000)]
    async with open_database(settings, FUNCTIONS) as db:
        for key in (b"a", b"m", b"z"):
            await db.put(key, key)
        assert await db.call(push, b"queue", *values, idempotency_key=b"once") == 3000
        await reshape(db.cluster.split, b"m")
        await reshape(db.cluster.split, b"x")
        await db.delete(b"m")
        await reshape(db.cluster.merge, b"m")
    with pytest.raises(HostClosed):
        await db.get(b"a")
    async with open_database(settings, FUNCTIONS) as db:
        assert [pair async for pair in db.scan(b"", None)] == [(b"a", b"a"), (b"queue", b""), (b"z", b"z")]
        assert await db.call(push, b"queue", *values, idempotency_key=b"once") == 3000
        assert await db.call(listed, b"queue") == values
        assert await db.call(listed, b"queue", 2, True) == [b"2999", b"2998"]
        assert await db.get(b"z", stale=True) == b"z"
        await db.put(b"queue", b"plain")
        assert await db.call(listed, b"queue") == []


async def test_a_failing_call_is_rolled_back_and_the_range_lives_on(tmp_path):
    async with one_host(tmp_path) as db:
        await db.call(add, b"a", 1)
        with pytest.raises(Abort) as raised:
            await db.call(add, b"a", -3)
        assert raised.value.value == {"missing": 2}
        for error, call in [
            (FunctionFailed, (add, b"a", "one")),
            (FunctionFailed, (add, b"a")),
            (FunctionFailed, (misbehave, b"a", "text")),
            (FunctionFailed, (misbehave, b"a", "result")),
            (TransactionTooLarge, (misbehave, b"a", "fields")),
            (TransactionTooLarge, (misbehave, b"a", "large")),
            (TypeError, (add, b"a", object())),
            (TypeError, (add, "a", 1)),
            (TypeError, (print, b"a")),
            (ValueError, (add, b"", 1)),
            (UnknownFunction, (function("other")(lambda _: None), b"a")),
        ]:
            with pytest.raises(error):
                await db.call(*call)
        nested = []
        for depth in range(410):  # around the decoder's limit
            nested = [nested]
            if depth > 385:
                with pytest.raises((FunctionFailed, TypeError)):
                    await db.call(add, b"a", nested)
        assert await db.call(add, b"a", 1) == 2


@pytest.mark.full
async def test_a_host_without_replicas_serves_every_key_and_can_take_one_over(tmp_path):
    async with two_hosts(tmp_path) as (a, b):
        calls = [(add, b"a", 1), (push, b"z", b"x"), (add, b"a", 1)]
        assert await b.batch(calls, idempotency_key="k") == [1, 1, 2]
        assert await b.count() == 2
        cursor, keys = await b.list_keys()
        assert (cursor, sorted(keys)) == (0, [b"a", b"z"])
        await reshape(a.cluster.split, b"b")
        group = a.cluster.router.find(b"a").id
        await a.cluster.move(group, [b.cluster.host.address])
        await until(lambda: group not in a.cluster.host.groups)
        assert await a.batch(calls, idempotency_key="k") == [1, 1, 2]
        with pytest.raises(IdempotencyError):
            await a.call(add, b"a", 5, idempotency_key="k")
        await a.clear()
        assert await b.batch(calls, idempotency_key="k") == [1, 1, 2]
        assert [pair async for pair in b.scan()] == []


@pytest.mark.full
async def test_a_function_is_refused_where_the_leader_lacks_it(tmp_path):
    async with two_hosts(tmp_path, [add]) as (a, b):
        assert await a.call(push, b"a", b"x") == 1
        await a.cluster.move(group := a.range_of(b"a"), [b.cluster.host.address])
        await until(lambda: group not in a.cluster.host.groups)
        with pytest.raises(UnknownFunction, match="push"):
            await a.call(push, b"a", b"x")
        assert await a.call(add, b"a", 1) == 1


@pytest.mark.full
async def test_wait_returns_after_a_write_and_after_expiry(tmp_path):
    async with two_hosts(tmp_path) as (a, b):
        seen = [await b.watch(b"a"), await b.watch(b"z")]
        with trio.move_on_after(0.2) as scope:
            await b.wait(seen)
        assert scope.cancelled_caught
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(b.wait, seen)
                nursery.start_soon(a.wait, seen)
                await trio.sleep(0.05)
                await a.put(b"z", b"1")
            await a.call(lease, b"z", b"2", 300)
            if (leased := await b.watch(b"z")).version:
                await b.wait([leased])
        assert await b.get(b"z") is None


async def test_a_poll_of_a_host_that_has_left_does_not_delay_closing(tmp_path, monkeypatch):
    monkeypatch.setattr("multiraft.engine.host.calls.REACH_S", 3600)
    async with one_host(tmp_path / "a") as a:
        await a.cluster.configure(copies=1, paused=True, ready_after_s=0)
        joining, calls = config(tmp_path / "b", join=[a.cluster.host.address]), a.cluster.host._calls
        async with open_database(joining) as b, trio.open_nursery() as nursery:
            nursery.start_soon(b.wait, [await b.watch(b"a")])
            await until(lambda: a._local.waiting._long_polls._held)
            nursery.cancel_scope.cancel()
        await until(lambda: not calls.farewell.closes(b.cluster.host.address))
        await a.put(b"a", b"1")
        await until(lambda: not calls._at_work)


async def test_a_range_recovers_from_a_clock_that_was_ahead(tmp_path, monkeypatch):
    async with one_host(tmp_path) as db:
        await db.call(lease, b"a", b"old", 3_600_000)
        next_year = db.now_ms() + 365 * 86_400_000
        with monkeypatch.context() as patch:
            patch.setattr(type(db.cluster.host), "now_ms", lambda _: next_year)
            await db.call(add, b"b", 1)
        assert await db.get(b"a") is None
        await db.call(lease, b"c", b"new", 3_600_000)
        assert (await db.get(b"a"), await db.get(b"c")) == (None, b"new")


@pytest.mark.full
async def test_idempotency_keys_expire_and_a_late_uuid_is_refused(tmp_path):
    async with one_host(tmp_path) as db:
        await db.cluster.configure(idempotency_s=1)
        await db.call(add, b"a", 1, idempotency_key=b"plain")
        late = uuid.UUID(int=db.now_ms() << 80 | 7 << 76 | 2 << 62)
        await db.call(add, b"a", 1, idempotency_key=late)
        await until(lambda: any(each.uuid_horizon for each in pending(db)))
        with pytest.raises(IdempotencyError, match="older"):
            await db.call(add, b"a", 1, idempotency_key=late)
        assert await db.call(add, b"a", 1, idempotency_key=b"plain") == 3


@pytest.mark.full
async def test_receipts_are_dropped_and_tombstones_expire(tmp_path, monkeypatch):
    async with one_host(tmp_path, ()) as db:
        for _ in range(20):
            await db.put(b"a", b"1")
        (records,) = pending(db)
        assert len(records.receipts) == 1
        future = (db.now_ms() * 2000).to_bytes(8) + bytes(8)
        await db._local.sender.proposer.settle(b"a", future)
        monkeypatch.setattr(housekeeping, "RECEIPTS_S", 0)
        with trio.fail_after(60):
            while records.horizon != future:
                await db.put(b"a", b"1")
                await trio.sleep(0.1)
        assert await db.call(add, b"a", 1) == 2


@pytest.mark.full
async def test_a_pipeline_keeps_its_order_through_splits_merges_and_locks(tmp_path):
    async with two_hosts(tmp_path) as (a, b), trio.open_nursery() as nursery:
        done = trio.Event()

        async def send(db, keys):
            pipeline, expected = db.pipeline(), []
            while not done.is_set():
                for key in keys * 3:
                    expected.append((later := Later(), len(expected) // len(keys) + 1))
                    pipeline.batch([(add, key, 1)], later)
                await trio.sleep(0.01)
            assert [await later for later, _ in expected] == [[total] for _, total in expected]

        nursery.start_soon(send, a, [b"a1", b"d1", b"z1"])
        nursery.start_soon(send, b, [b"a2", b"d2", b"z2"])
        for change in (a.cluster.split, a.cluster.merge) * 2:
            await reshape(change, b"c")
            await b.batch([(add, key, 0) for key in (b"z1", b"d1", b"a2", b"d2")])
        done.set()


async def test_the_data_of_another_application_is_refused(tmp_path):
    class Other(StateMachine):
        def apply(self, entries):
            return [None] * len(entries)

    settings = config(tmp_path)
    async with open_cluster(settings, lambda _: Other()):
        pass
    with pytest.raises(ConfigError, match="another application"):
        async with open_database(settings):
            pass
