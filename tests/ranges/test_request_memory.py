"""What a request loads is bounded, whatever it returns. All limits are scaled down."""

import threading
import tracemalloc
from contextlib import contextmanager

import attrs
import pytest
import trio

from multiraft.kv.serve import Ranges, open_kv
from multiraft.kv.types import strings
from multiraft.ranges import Abort, TransactionTooLarge, connect, function, open_database
from multiraft.ranges.machine import evaluator, execution, loaded, paging
from multiraft.ranges.requests import pacing, partial_reads, previews
from multiraft.ranges.transactions import attempt, coordinator
from multiraft.remote import wire
from tests.kv import hosts
from tests.ranges.hosts import config, until

pytestmark = pytest.mark.slow

VALUE_BYTES, LIMIT = 32 << 10, 1 << 20
KEYS = [b"%03d" % number for number in range(600)]


@function("size", read_only=True)
def size(item):
    return len(item.value), item.value[:3]


@function("whole")
def whole(item):
    return item.value


@function("shown", read_only=True)
def shown(item):
    return item.value


@function("retag")
def retag(item, only=None):
    if only in (None, item.key):
        item.tag = 1


@function("in_set", read_only=True)
def in_set(item):
    return {item.value}


@function("to_field")
def to_field(item):
    item.fields.put(b"old", item.value)
    item.value = b""


@function("erase")
def erase(item):
    item.delete()


FUNCTIONS = [size, whole, shown, retag, to_field, erase, strings.get]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for module in (execution, partial_reads, previews):
        monkeypatch.setattr(module, "RESULT_BYTES_MAX", LIMIT)
    for module in (execution, previews):
        monkeypatch.setattr(module, "CHANGED_BYTES_MAX", LIMIT)
    for module in (execution, loaded):
        monkeypatch.setattr(module, "HELD_BYTES", LIMIT // 16)
    monkeypatch.setattr(evaluator, "BYTES_MAX", LIMIT)
    monkeypatch.setattr(loaded, "KEPT_BYTES", LIMIT)
    monkeypatch.setattr(paging, "EFFORT_BYTES_MAX", LIMIT // 16)
    monkeypatch.setattr(pacing, "ROUND_BYTES", LIMIT // 4)


@contextmanager
def little_memory():
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < len(KEYS) * VALUE_BYTES // 2
    finally:
        tracemalloc.stop()


def each(call, *arguments):
    return [(call, key, *arguments) for key in KEYS]


async def check(db):
    await db.put_many((key, key.ljust(VALUE_BYTES)) for key in KEYS)
    sizes = [[VALUE_BYTES, key] for key in KEYS]
    for refused in (
        lambda: db.get_many(KEYS),
        lambda: db.transact(lambda tx: tx.get_many(KEYS)),
        lambda: db.batch(each(retag)),
        lambda: db.batch(each(to_field)),
        lambda: db.transact(lambda tx: tx.preview_many(each(retag))),
        lambda: db.batch([*each(strings.get), (retag, b"new")]),
        lambda: db.batch(each(whole), idempotency_key="results are stored"),
    ):
        with little_memory(), pytest.raises(TransactionTooLarge):
            await refused()
    with little_memory():
        assert await db.batch(each(size) * 2) == sizes * 2
        assert await db.transact(lambda tx: tx.preview_many(each(size))) == sizes
        # The one item that changes is among those whose values were dropped, and keeps its value.
        writing = each(size) + each(retag, KEYS[-2]) + each(size)
        assert (await db.batch(writing))[-len(KEYS) :] == sizes
        assert (await db.transact(lambda tx: tx.preview_many(writing)))[-len(KEYS) :] == sizes
        assert await db.get_many(KEYS[-30:]) == [key.ljust(VALUE_BYTES) for key in KEYS[-30:]]
        assert await db.transact(lambda tx: tx.delete_range(b"", None)) == len(KEYS)


async def test_changes_that_later_calls_delete_may_exceed_the_limit(tmp_path):
    async with open_database(config(tmp_path), FUNCTIONS) as db:
        await db.put_many((key, bytes(VALUE_BYTES)) for key in KEYS)
        with little_memory(), pytest.raises(TransactionTooLarge):
            await db.batch(each(retag) + each(erase))
        await db.batch(each(retag)[:100] + each(erase)[:100])
        assert await db.count() == len(KEYS) - 100


async def test_changes_may_be_as_large_as_max_proposal_bytes_allows(tmp_path):
    made = config(tmp_path, boundaries=[b"m"])
    made = attrs.evolve(made, host=attrs.evolve(made.host, max_proposal_bytes=16 * LIMIT))
    async with open_database(made, FUNCTIONS) as db:
        await db.put_many((key, bytes(VALUE_BYTES)) for key in KEYS)
        assert await db.batch([*each(retag)[:300], (retag, b"z")]) == [None] * 301


async def test_the_first_failure_counts_also_if_another_range_returns_too_much(tmp_path):
    @function("refuse", read_only=True)
    def refuse(_):
        raise Abort("no")

    async with open_database(config(tmp_path, boundaries=[b"1", b"2"]), [refuse, shown]) as db:
        await db.put_many((key, bytes(VALUE_BYTES)) for key in KEYS[100:140])
        for _ in range(20):
            with pytest.raises(Abort):
                await db.transact(lambda tx: tx.preview_many([(refuse, b"0"), *each(shown)[100:140]]))
            with pytest.raises(TransactionTooLarge):
                await db.transact(lambda tx: tx.preview_many([*each(shown)[100:140], (refuse, b"0")]))


async def test_refused_reads_take_turns(tmp_path, monkeypatch):
    async def read():
        with pytest.raises(TransactionTooLarge):
            await db.get_many(KEYS[:40])

    monkeypatch.setattr(partial_reads, "TOTAL_BYTES", LIMIT // 4)
    async with open_database(config(tmp_path, boundaries=KEYS[10:40:10]), FUNCTIONS) as db:
        await db.put_many((key, bytes(VALUE_BYTES)) for key in KEYS[:40])
        with little_memory():
            async with trio.open_nursery() as nursery:
                for _ in range(40):
                    nursery.start_soon(read)


@pytest.mark.parametrize("locks", [False, True])
@pytest.mark.parametrize("entry_bytes", [2 * VALUE_BYTES, LIMIT], ids=["previewed", "prepared"])
async def test_a_transaction_holds_no_results_of_its_calls(tmp_path, monkeypatch, locks, entry_bytes):
    async def body(tx):
        for key in KEYS:
            tx.call(whole, key)
        tx.put(b"done", b"1")

    real, held = attempt.Attempt.commit, []

    async def commit(*arguments):
        held.append(execution.result_bytes(results := await real(*arguments)))
        return results

    made = config(tmp_path, boundaries=KEYS[20::20])
    made = attrs.evolve(made, host=attrs.evolve(made.host, max_proposal_bytes=entry_bytes))
    async with open_database(made, FUNCTIONS) as db:
        await db.put_many((key, bytes(VALUE_BYTES)) for key in KEYS)
        monkeypatch.setattr(attempt.Attempt, "commit", commit)
        monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0 if locks else 3)
        await db.transact(body)
        assert await db.get(b"done") == b"1"
    assert max(held) <= 20 * VALUE_BYTES  # those of the range that commits


def small_entries(folder, **fields):
    made = config(folder, **fields)
    return attrs.evolve(made, host=attrs.evolve(made.host, max_proposal_bytes=2 * VALUE_BYTES))


@pytest.mark.parametrize(
    "boundaries", [[], pytest.param(KEYS[20::20], marks=pytest.mark.release)], ids=["one range", "many"]
)
async def test_on_the_calling_host(tmp_path, boundaries):
    async with open_database(small_entries(tmp_path, boundaries=boundaries), FUNCTIONS) as db:
        await check(db)


@pytest.mark.full
async def test_on_another_host(tmp_path):
    async with open_database(small_entries(tmp_path / "a", boundaries=KEYS[20::20]), FUNCTIONS) as a:
        await a.cluster.configure(copies=1, paused=True)
        joining = small_entries(tmp_path / "b", join=[a.cluster.host.address])
        async with open_database(joining, FUNCTIONS) as b:
            await check(b)


async def test_when_the_changes_of_each_range_fit_one_prepare(tmp_path, monkeypatch):
    monkeypatch.setattr(attempt, "BYTES_MAX", LIMIT // 8)
    for module in (attempt, pacing):
        monkeypatch.setattr(module, "FIRST_CALLS", 1)
    async with open_database(config(tmp_path, boundaries=KEYS[20::20]), FUNCTIONS) as db:
        await db.put_many((key, key.ljust(VALUE_BYTES)) for key in KEYS)
        with little_memory(), pytest.raises(TransactionTooLarge):
            await db.batch(each(retag))


@pytest.mark.parametrize("count", [3, 64], ids=["values that fit", "too many values"])
async def test_calls_that_alternate_over_items_reload_little_on_the_event_loop(tmp_path, monkeypatch, count):
    reloads, keys, rounds = [], KEYS[:count], 20

    def restore(*arguments):
        reloads.append(threading.current_thread() is threading.main_thread())
        loaded.restore(*arguments)

    monkeypatch.setattr(execution, "restore", restore)
    async with open_database(config(tmp_path), FUNCTIONS) as db:
        await db.put_many((key, key.ljust(VALUE_BYTES)) for key in keys)
        reads, sizes = [(size, key) for key in keys] * rounds, [[VALUE_BYTES, key] for key in keys] * rounds
        for calls, results in ((reads, sizes), ([*reads, (retag, keys[-1])], [*sizes, None])):
            reloads.clear()
            assert await db.batch(calls) == results
            assert sum(reloads) <= 3 * count
        assert await db.get(keys[-1]) == keys[-1].ljust(VALUE_BYTES)
        reloads.clear()
        machine, as_in_apply = (
            db._local.sender.proposer.local_machine(keys[0]),
            [("size", k) for _, k in reads],
        )
        assert execution.run_calls(machine.keys, machine.functions, as_in_apply, {}) == sizes
        assert len(reloads) <= 3 * count


async def test_results_that_a_client_cannot_receive_are_refused_before_they_are_held(tmp_path, monkeypatch):
    monkeypatch.setattr(wire, "REPLY_BYTES_MAX", 16 * LIMIT)
    values, serving = [key.ljust(VALUE_BYTES) for key in KEYS], hosts.config(tmp_path / "served")
    async with open_kv(serving, ranges=Ranges(KEYS[20::20]), functions=[shown, in_set, retag]) as served:
        await until(lambda: served.db.node.not_ready() is None)
        await served.db.put_many(zip(KEYS, values, strict=True))
        async with connect([served.http], attempt_s=600, timeout_s=600) as db:
            for run in (
                db.batch,
                lambda calls: db.transact(lambda tx: tx.preview_many(calls)),
                lambda calls: db.transact(lambda tx: tx.preview_many([*calls, (retag, KEYS[0])])),
            ):
                for call in (shown, in_set):
                    with little_memory(), pytest.raises(TransactionTooLarge, match="client"):
                        await run(each(call))
                assert (await run(each(shown)[:100]))[:100] == values[:100]
            with pytest.raises(TransactionTooLarge, match="values"):  # the lower limit, so it comes first
                await db.transact(lambda tx: tx.get_many(KEYS))
    async with open_database(config(tmp_path / "embedded", boundaries=KEYS[20::20]), FUNCTIONS) as db:
        await db.put_many(zip(KEYS, values, strict=True))
        assert await db.batch(each(shown)) == values
