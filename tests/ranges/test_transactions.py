"""Batches and transactions over several ranges, on real hosts."""

import random
from dataclasses import dataclass
from functools import partial

import pytest
import trio

from multiraft.ranges import Abort, Conflict, IdempotencyError, TransactionTooLarge, function, open_database
from multiraft.ranges.transactions.attempt import Attempt
from tests.ranges.hosts import add, config, listed, one_host, pending, push, reshape, two_hosts, until

pytestmark = pytest.mark.slow
ACCOUNTS = [b"a", b"d", b"h", b"z"]


async def transfer(tx, source, target):
    half = int(await tx.get(source)) // 2
    tx.call(add, source, -half)
    tx.call(add, target, half)
    return half


async def total(tx):
    return sum(int(value) for _, value in await tx.scan(b"", None))


@pytest.mark.full
async def test_transfers_keep_their_total_while_ranges_change(tmp_path):
    async with two_hosts(tmp_path) as (a, b):
        await a.batch([(add, key, 100) for key in ACCOUNTS])

        async def client(db, chance):
            for _ in range(8):
                await db.transact(transfer, *chance.sample(ACCOUNTS, 2))
                assert await db.transact(total) == 400

        async with trio.open_nursery() as nursery:
            for seed in range(6):
                nursery.start_soon(client, (a, b)[seed % 2], random.Random(seed))
            await reshape(a.cluster.split, b"c")
            await reshape(a.cluster.merge, b"g")
        await until(lambda: all(each.locks is None for each in pending(a)))
        assert a.statistics().commits + b.statistics().commits == 97


async def test_all_clients_of_a_hot_key_finish(tmp_path):
    async def increment(tx):
        tx.put(b"hot", b"%d" % (int(await tx.get(b"hot") or b"0") + 1))

    async with one_host(tmp_path) as db:
        async with trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(db.transact, increment)
        assert await db.get(b"hot") == b"32"
        assert db.statistics().conflicts > 0


async def test_scans_have_no_phantoms(tmp_path):
    async def enter(tx, key):
        if len(await tx.scan(b"a", None)) < 3:
            tx.put(key, b"1")

    async with one_host(tmp_path) as db:
        async with trio.open_nursery() as nursery:
            for letter in b"abchijxyz":
                nursery.start_soon(db.transact, enter, bytes([letter]))
        assert await db.transact(total) == 3


async def test_a_failed_batch_applies_nothing(tmp_path):
    async with one_host(tmp_path) as db:
        for keys in ((b"a", b"z"), (b"a", b"b")):
            for amounts in ((1, -1), (-1, 1)):
                with pytest.raises(Abort):
                    await db.batch(zip((add, add), keys, amounts, strict=True))
        seen = await db.watch(b"h")
        assert await db.batch([(listed, b"a"), (listed, b"z")], watch=[seen]) == [[], []]
        await db.put(b"h", b"0")
        with pytest.raises(Conflict):
            await db.batch([(add, b"a", 1), (add, b"z", 1)], watch=[seen])
        with pytest.raises(TransactionTooLarge):
            await db.batch([(add, b"%d" % n, 1) for n in range(10_001)])
        with pytest.raises(TransactionTooLarge):
            await db.batch([(push, b"a", bytes(500_000))] * 18)
        assert [key async for key, _ in db.scan()] == [b"h"]


async def test_a_batch_can_be_larger_than_a_proposal(tmp_path):
    async with one_host(tmp_path) as db:
        values = [bytes([n]) * 400_000 for n in range(6)]
        assert await db.batch([(push, key, each) for each in values for key in (b"a", b"z")]) == sorted(
            [*range(1, 7)] * 2
        )
        assert await db.call(listed, b"a") == await db.call(listed, b"z") == values


@pytest.mark.full
async def test_a_value_or_a_stored_result_can_be_larger_than_a_proposal(tmp_path):
    first, second = (random.Random(size).randbytes(size) for size in (1 << 20, 2_200_000))

    async def body(tx):
        tx.put(b"h", second)
        return await tx.get(b"b")

    async with two_hosts(tmp_path) as (a, b):
        await b.put(b"b", first)
        with pytest.raises(TransactionTooLarge):
            await a.put(b"b", bytes(9 << 20))
        calls = [
            (push, b"a", b""),
            (push, b"z", first),
            (push, b"z", b"1"),
            (push, b"z", second),
            (listed, b"z"),
        ]
        for db in (b, a):
            assert await db.batch(calls, idempotency_key="batch") == [1, 1, 2, 3, [first, b"1", second]]
            assert await db.transact(body, idempotency_key="transact") == first
            await db.delete(b"b")
        assert await b.get(b"h") == second
        await until(lambda: all(each.locks is None for each in pending(a)))


@function("grow")
def grow(item, size, _padding=b""):
    item.value = (item.value or b"") + bytes(size)


@pytest.mark.full
async def test_the_limit_on_written_bytes_does_not_depend_on_ranges(tmp_path):
    async with open_database(config(tmp_path, boundaries=[b"g", b"p"]), [grow]) as db:
        for keys in ((b"a", b"b"), (b"a", b"z"), (b"h", b"z")):
            with pytest.raises(TransactionTooLarge):
                await db.batch([(grow, b"0", 1), *((grow, key, 5 << 20) for key in keys)])
        assert [key async for key, _ in db.scan()] == []
        await db.batch([(grow, b"a", 2 << 20, bytes(600_000))] * 3)  # several entries, but one value
        assert len(await db.get(b"a")) == 6 << 20


@pytest.mark.full
async def test_a_watch_notices_a_key_that_came_and_went(tmp_path):
    async def come_and_go(key):
        await db.put(key, b"1")
        await db.delete(key)

    async def checked(tx, seen, meanwhile):
        await tx.check([seen])
        await come_and_go(meanwhile)
        tx.call(add, b"a", 1)

    async def verify():
        for calls in ([], [(listed, b"a")], [(add, b"y", 1)], [(add, b"a", 1)]):
            await db.batch(calls, watch=[untouched])
            with pytest.raises(Conflict, match="has changed"):
                await db.batch(calls, watch=[changed])

    settings = config(tmp_path, boundaries=[b"g", b"p"])
    async with open_database(settings, [add, listed]) as db:
        await come_and_go(b"w")
        untouched, changed = await db.watch(b"w"), await db.watch(b"x")
        await db.transact(checked, changed, b"v")
        with pytest.raises(Conflict, match="has changed"):
            await db.transact(checked, changed, b"x")
        await reshape(db.cluster.merge, b"p")
        await verify()
        await reshape(db.cluster.split, b"t")
    async with open_database(settings, [add, listed]) as db:
        await verify()
        await db.put(b"w", b"1")
        await db.clear()
        with pytest.raises(Conflict, match="has changed"):
            await db.batch([], watch=[untouched])


async def test_an_idempotency_key_is_bound_to_the_body_and_its_arguments(tmp_path):
    @dataclass
    class Order:
        amount: int
        done: trio.Event

    async def pay(tx, order, key):
        tx.call(add, key, order.amount)
        order.done.set()

    async def refund(tx, order, key):
        tx.call(add, key, -order.amount)

    async with one_host(tmp_path) as db:
        transact, order = partial(db.transact, idempotency_key="once"), Order(5, trio.Event())
        for _ in range(2):
            await transact(partial(pay, key=b"a"), order)
        for body, key, amount in ((refund, b"a", 5), (pay, b"b", 5), (pay, b"a", 6)):
            with pytest.raises(IdempotencyError):
                await transact(partial(body, key=key), Order(amount, order.done))
        assert [pair async for pair in db.scan()] == [(b"a", b"5")]


async def test_a_transaction_sees_its_own_writes(tmp_path):
    async def body(tx):
        tx.delete(b"a")
        tx.put(b"e", b"new")
        assert (await tx.get(b"a"), await tx.get(b"e")) == (None, b"new")
        assert await tx.scan(b"", None, limit=3) == [(b"d", b"1"), (b"e", b"new"), (b"h", b"1")]
        tx.call(add, b"z", 1)
        with pytest.raises(ValueError, match="after call"):
            await tx.get(b"z")
        with pytest.raises(ValueError, match="was written"):
            await tx.query(listed, b"e")
        return await tx.preview(add, b"z", 1)

    async with one_host(tmp_path) as db:
        await db.batch([(add, key, 1) for key in ACCOUNTS])
        assert await db.transact(body) == 3
        assert await db.get(b"z") == b"3"


async def test_only_an_exception_from_consistent_reads_is_passed_on(tmp_path):
    async def body(tx):
        first = await tx.get(b"a")
        if first is None:
            await db.batch([(add, b"a", 1), (add, b"z", 1)])
        raise LookupError(first, await tx.get(b"z"))

    async with one_host(tmp_path) as db:
        with pytest.raises(LookupError) as raised:
            await db.transact(body)
        assert raised.value.args == (b"1", b"1")


async def test_a_repeat_returns_the_first_result_even_if_it_would_fail(tmp_path):
    async def close(tx):
        balance = int(await tx.get(b"a"))
        tx.call(add, b"z", balance)
        tx.delete(b"a")
        return balance

    async with one_host(tmp_path) as db:
        await db.put(b"a", b"5")
        for _ in range(2):
            assert await db.transact(close, idempotency_key=b"close") == 5
            assert await db.batch([(add, b"h", 5), (add, b"z", -5)], idempotency_key=b"pay") == [5, 0]
        assert await db.transact(total) == 5


@pytest.mark.parametrize("committed", [True, False])
@pytest.mark.full
async def test_locks_of_a_lost_coordinator_are_recovered_after_a_split_and_a_move(
    tmp_path, monkeypatch, committed
):
    async def vanish(attempt):
        attempt._recovery.running.discard(attempt.id)

    async with two_hosts(tmp_path) as (a, b):
        monkeypatch.setattr(Attempt, "_release", vanish)
        try:
            await b.batch([(add, b"a", 1 if committed else -1), (add, b"q", 1), (add, b"z", 1)])
        except Abort:
            assert not committed
        assert any(each.locks for each in pending(a))
        group = await reshape(a.cluster.split, b"x")
        await until(lambda: group in a.cluster.router.table.groups)
        await a.cluster.move(group, [b.cluster.host.address])
        await until(lambda: group not in a.cluster.host.groups)
        assert await a.get(b"z") == (b"1" if committed else None)
        assert await b.call(add, b"q", 1) == 1 + committed
