"""Transactions whose attempts are disturbed or reach a limit. On a simulated host."""

from contextlib import suppress
from itertools import product

import pytest
import trio

from multiraft import MultiraftError, OutcomeUnknown
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.ranges import Abort, Conflict, FunctionFailed, TransactionTooLarge, WatchConflict, function
from multiraft.ranges.machine import expiry
from multiraft.ranges.model.limits import BYTES_MAX, KEYS_MAX
from multiraft.ranges.requests import queue
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.transactions import coordinator
from tests.ranges.hosts import FUNCTIONS, add, lease, pending
from tests.ranges.simulated_cluster import outcome_of, simulated

pytestmark = pytest.mark.slow


@function("complain", read_only=True)
def complain(item):
    raise ValueError((item.value or b"").decode())


async def start(fleet):
    return (await fleet.start(1, (b"g", b"p"), functions=[*FUNCTIONS, complain]))[0].server


async def read(tx, how, key):
    if how == "scan":
        return dict(await tx.scan(key, key + b"\0")).get(key)
    if how == "abort":
        with pytest.raises(Abort) as raised:
            await tx.preview(add, key, -10)
        return {10: None, 9: b"1", 8: b"2"}[raised.value.value["missing"]]
    if how == "failure":
        with pytest.raises(FunctionFailed) as failed:
            await tx.query(complain, key)
        return str(failed.value).partition("ValueError: ")[2].encode() or None
    return await tx.get(key)


@pytest.mark.parametrize("locking", [False, True])
@pytest.mark.parametrize("how", ["get", "scan", "abort", "failure"])
@simulated
async def test_no_ending_of_a_body_shows_reads_of_different_moments(fleet, monkeypatch, locking, how):
    async def set_both(second, value):
        db.pipeline().put_many([(b"a", value), (second, value)], done := Later())
        await done

    async def body(tx):
        seen = [await read(tx, how, b"a")]
        if not attempts:
            await set_both(second, new)  # it aborts a locking attempt
        attempts.append(seen := [*seen, await read(tx, how, second)])
        if ending == "raises":
            raise Abort
        if ending != "returns":
            tx.call(add, b"h", {"writes": 1, "aborts": -1000, "fails": None}[ending])
        return seen

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0 if locking else 3)
    monkeypatch.setattr(queue, "ABORT_S", 0.3)
    db = await start(fleet)
    endings = {"returns": list, "writes": list, "raises": Abort, "aborts": Abort, "fails": FunctionFailed}
    for ending, second, (old, new) in product(
        endings, (b"a", b"b", b"z"), [(None, b"1"), (b"1", b"2"), (b"1", None)]
    ):
        await set_both(second, old)
        attempts = []
        assert type(await outcome_of(db.transact(body))) is endings[ending]
        assert attempts == [[old, new], [new, new]], ending
    assert await db.get(b"h") == b"9"


@pytest.mark.parametrize("cancelled", [False, True])
@pytest.mark.parametrize("writes", [False, True])
@simulated
async def test_a_body_that_ignores_an_unanswered_lock_request_runs_again(
    fleet, monkeypatch, cancelled, writes
):
    async def unanswered(*_):
        await trio.sleep(2 * cancelled)
        raise OutcomeUnknown("injected")

    async def body(tx):
        attempts.append(tx)
        with monkeypatch.context() as patch, suppress(MultiraftError), trio.move_on_after(1):
            if len(attempts) == 1:
                patch.setattr(Proposer, "propose", unanswered)
            await tx.get(b"z")
        if writes:
            tx.call(add, b"a", 1)

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    db, attempts = await start(fleet), []
    await db.transact(body)
    assert (len(attempts), await db.get(b"a")) == (2, b"1" if writes else None)
    for tx in attempts:
        with pytest.raises(RuntimeError, match="has ended"):
            tx.put(b"a", b"lost")


@simulated
async def test_a_reader_that_cannot_confirm_its_locks_runs_again(fleet, monkeypatch):
    async def settle(*_):
        monkeypatch.undo()
        raise OutcomeUnknown("injected")

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    monkeypatch.setattr(Proposer, "settle", settle)
    db = await start(fleet)
    with pytest.raises(Abort):
        await db.transact(lambda tx: tx.preview(add, b"a", -1))
    assert db.statistics().conflicts == 1


@simulated
async def test_a_body_that_ignores_a_limit_commits_nothing(fleet):
    async def body(tx, count, size):
        for number in range(count):
            with suppress(TransactionTooLarge):
                tx.put(b"%d" % number, bytes(size))

    db = await start(fleet)
    for count, size in ((KEYS_MAX + 1, 0), (3, BYTES_MAX // 2)):
        with pytest.raises(TransactionTooLarge):
            await db.transact(body, count, size)
        assert await db.count() == 0
    await db.transact(body, KEYS_MAX, 0)
    assert await db.count() == KEYS_MAX


@simulated
async def test_the_attempts_of_a_transaction_are_bounded(fleet, monkeypatch):
    async def body(tx):
        tx.put(b"z", await tx.get(b"a") or b"")
        await db.call(add, b"a", 1)

    monkeypatch.setattr(coordinator, "ATTEMPTS_MAX", 3)
    db = await start(fleet)
    with pytest.raises(Conflict, match="in 3 attempts"):
        await db.transact(body, idempotency_key="once")
    assert [each async for each in db.scan()] == [(b"a", b"3")]


@simulated
async def test_reads_that_need_several_entries_are_all_checked(fleet, monkeypatch):
    db, keys = await start(fleet), [bytes([letter]) * 200 for letter in b"abcdefqrstuvwxyz{|}~"]
    monkeypatch.setattr(Group, "largest_proposal", 2500)
    for key in keys:
        seen = [await db.watch(each) for each in keys]
        assert await db.batch([(add, b"a", 1), (add, key, 1)], watch=seen) == [keys.index(key) + 1, 1]
        with pytest.raises(WatchConflict):
            await db.batch([(add, b"a", 1)], watch=seen)


@simulated
async def test_a_lock_on_a_span_revives_none_of_many_expired_items(fleet, monkeypatch):
    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    monkeypatch.setattr(expiry, "PURGE_KEYS", 2)
    db = await start(fleet)
    await db.batch([(lease, b"%d" % number, b"", 1) for number in range(7)])
    await trio.sleep(0.002)
    assert await db.transact(lambda tx: tx.scan(b"", None)) == []


@simulated
async def test_finished_writes_leave_no_records(fleet):
    db = await start(fleet)
    db._local.sender.proposer.drops_max = 2
    await db.put(b"a", b"0")
    async with trio.open_nursery() as nursery:
        for number in range(9):
            calls = [(add, b"a%d" % number, number - 2), (add, b"z%d" % number, 1)]
            nursery.start_soon(lambda calls: outcome_of(db.batch(calls)), calls)
    await trio.sleep(2)
    assert [(each.receipts, each.locks) for each in pending(db)] == [({}, None)] * 2
    assert (await db.count(), db._local.recovery.running) == (15, set())


@simulated
async def test_an_abort_that_one_outdated_read_has_caused_is_not_passed_on(fleet):
    async def withdraw_all(tx):
        balance = int(await tx.get(b"h"))
        if balance == 5:
            await db.batch([(add, b"h", -2), (add, b"z", -2)])
        tx.put(b"h", b"0")
        tx.call(add, b"z", -balance)
        return balance

    db = await start(fleet)
    await db.batch([(add, b"h", 5), (add, b"z", 5)])
    assert await db.transact(withdraw_all) == 3
