"""Contended transactions: shared commits, the leader's queue, and callers that give up."""

import pytest
import trio

from multiraft import OutcomeUnknown
from multiraft.ranges import Abort, Conflict, TransactionTooLarge, function
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.requests.queue import LockQueue
from multiraft.ranges.transactions import convoy
from tests.ranges.hosts import FUNCTIONS, add, lease, listed, misbehave, pending, push
from tests.ranges.simulated_cluster import outcome_of, simulated

pytestmark = pytest.mark.slow


@function("swap")
def swap(item, version):
    if item.version != version:
        raise Abort
    item.value = b"swapped"


@function("drain")
def drain(item, amounts):
    while amounts:
        add(item, amounts.pop())


async def bump(tx, keys=(b"a",)):
    for key in keys:
        tx.put(key, b"%d" % (total := int(await tx.get(key) or 0) + 1))
    return total


async def together(*jobs):
    async def run(at, job):
        results[at] = await outcome_of(job)

    results = [None] * len(jobs)
    async with trio.open_nursery() as nursery:
        for each in enumerate(jobs):
            nursery.start_soon(run, *each)
    return results


async def hot_database(fleet, hosts=1):
    """With two hosts it has no replica."""
    db = (await fleet.start(hosts, [b"m"], functions=[*FUNCTIONS, swap]))[-1].server
    await db.put(b"a", b"0")
    db._local.coordinator.convoys.contention.heat(b"a", trio.current_time())
    return db


@pytest.mark.parametrize("hosts", [1, 2])
@simulated
async def test_contending_transactions_share_commits(fleet, hosts):
    first, *_ = started = await fleet.start(hosts, [b"m"], functions=FUNCTIONS)
    db = started[-1].server
    assert sorted(await together(*(db.transact(bump, (b"a", b"z")) for _ in range(20)))) == [*range(1, 21)]
    before = first.node.host.group(1).applied
    assert sorted(await together(*(db.transact(bump, (b"a", b"z")) for _ in range(50)))) == [*range(21, 71)]
    assert first.node.host.group(1).applied - before < 10


@simulated
async def test_batches_on_the_same_keys_share_commits_and_fail_one_by_one(fleet):
    (host,) = await fleet.start(1, [b"m"], functions=FUNCTIONS)
    db, before = host.server, host.node.host.group(1).applied
    await db.put(b"z", b"40")

    def transfers(names):
        return together(
            *(db.batch([(add, b"a", 1), (add, b"z", -1)], idempotency_key=each) for each in names)
        )

    names = [str(each) for each in range(50)]
    results = await transfers(names)
    assert host.node.host.group(1).applied - before < 35
    assert sorted(each for each in results if type(each) is not Abort) == [[n, 40 - n] for n in range(1, 41)]
    assert await db.get_many([b"a", b"z"]) == [b"40", b"0"]
    done = {name: each for name, each in zip(names, results, strict=True) if type(each) is not Abort}
    for balance in (b"0", b"100"):  # a repeat's calls fail, or succeed again
        await db.put(b"z", balance)
        assert await transfers(done) == [*done.values()]
        assert await db.get_many([b"a", b"z"]) == [b"40", balance]
    await trio.sleep(0.1)
    assert not db._local.coordinator._latches.holders


@simulated
async def test_no_batch_reports_anything_from_a_shared_commit_that_fails(fleet, monkeypatch):
    async def refuse(_):
        raise Conflict

    db = await hot_database(fleet)
    monkeypatch.setattr("multiraft.ranges.transactions.contention.Contention.come_together", lambda *_: True)
    monkeypatch.setattr(convoy.Round, "commit", refuse)
    await db.put(b"z", b"5")

    async def transfer():
        try:
            return await db.batch([(add, b"a", 1), (add, b"z", -1)])
        except Abort:
            return await db.get(b"z", stale=True)

    assert (await together(*(transfer() for _ in range(10)))).count(b"0") == 5
    assert await db.get_many([b"a", b"z"]) == [b"5", b"0"]


@simulated
async def test_a_batch_that_leaves_a_convoy_keeps_its_arguments(fleet):
    db = (await fleet.start(1, [b"m"], functions=[*FUNCTIONS, drain]))[0].server
    await db.retain_changes(b"a", None, 60)
    await together(*(db.batch([(drain, b"a", [1]), (add, b"z", 1)]) for _ in range(20)))
    assert await db.get_many([b"a", b"z"]) == [b"20", b"20"]


@simulated
async def test_batches_join_no_convoy_to_read_a_key_or_during_a_pause(fleet):
    async def resume():
        await trio.sleep(1)
        assert await db.get(b"z") is None
        assert not db._local.coordinator.convoys.shared
        assert not db._local.coordinator.convoys._waiting
        pause.end((b"m", None))

    db = await hot_database(fleet)
    await together(*(db.batch([(add, b"a", 1), (listed, b"z")]) for _ in range(20)))
    (pause := db._local.sender.replicas.pause).begin((b"m", None))
    await together(resume(), *(db.batch([(add, b"a", 1), (add, b"z", 1)]) for _ in range(20)))
    assert await db.get_many([b"a", b"z"]) == [b"40", b"20"]


@simulated
async def test_each_kind_of_body_gets_its_own_outcome_in_a_convoy(fleet):
    db = await hot_database(fleet)

    async def body(tx, kind):
        total = await bump(tx)
        if kind == "raises":
            raise Abort
        if kind == "call fails":
            tx.call(add, b"z", -1)
        elif kind == "slow":
            await trio.sleep(1)
        elif kind == "scans":
            await tx.scan(b"", None)
        elif kind == "large":
            tx.put(b"large", bytes(500_000))
        elif kind == "previews":
            for _ in range(20):
                await tx.preview(push, b"loop", b"")
        tx.call(push, b"order", b"%d" % total)
        return total

    kinds = ["plain", "raises", "previews", "call fails", "slow", "scans", "large"] * 3
    results = await together(*(db.transact(body, kind) for kind in kinds))
    assert [type(each) is Abort for each in results] == [kind in ("raises", "call fails") for kind in kinds]
    assert sorted(each for each in results if type(each) is int) == [*range(1, 16)]
    assert await db.query(listed, b"order") == [b"%d" % n for n in range(1, 16)]
    assert len(await db.query(listed, b"loop")) == 60


@simulated
async def test_riders_do_not_mistake_a_version_or_outlive_an_expiry(fleet):
    db = await hot_database(fleet)
    version = (await db.watch(b"a")).version
    results = await together(*(db.transact(lambda tx: tx.preview(swap, b"a", version)) for _ in range(5)))
    assert results.count(None) == 1

    async def take(tx):
        if await tx.get(b"a") != b"taken":
            await tx.preview(lease, b"a", b"taken", 20)
        await trio.sleep(0.01)

    async def read_later():
        await trio.sleep(0.1)
        return await db.transact(lambda tx: tx.get(b"a"))

    async def linger(tx):
        await tx.get(b"a")
        await trio.sleep(0.15)

    async def linger_next():
        await trio.sleep(0.005)
        await db.transact(linger)

    assert (await together(db.transact(take), linger_next(), read_later()))[-1] is None


@pytest.mark.parametrize("applied", [False, True])
@simulated
async def test_no_rider_reports_anything_before_the_commit_is_known(fleet, applied, monkeypatch):
    db, real = await hot_database(fleet), Proposer.write

    async def write(proposer, entry, age=None):
        monkeypatch.undo()
        if applied:
            await real(proposer, entry, age)
        raise OutcomeUnknown("the reply was lost")

    async def complain(tx):
        await trio.sleep(0.0001)
        raise Abort(await tx.get(b"a"))

    monkeypatch.setattr(Proposer, "write", write)
    *writers, reader = await together(db.transact(bump), db.transact(bump), db.transact(complain))
    assert all(isinstance(each, OutcomeUnknown) for each in writers)
    assert reader.value == await db.get(b"a") == (b"2" if applied else b"0")


@simulated
async def test_idempotency_keys_in_a_shared_commit_apply_once(fleet):
    db = await hot_database(fleet)

    def send(name):
        return db._local.coordinator.transact(bump, db._local.token(name, b"a", b""))

    first = await together(*map(send, "xyzx"))
    assert (sorted(first[:3]), first[3]) == ([1, 2, 3], first[0])
    assert await together(*map(send, "wyz")) == [4, *first[1:3]]
    assert await db.get(b"a") == b"4"


@simulated
async def test_a_feed_shows_each_of_the_contending_writes(fleet):
    db = await hot_database(fleet)
    await db.retain_changes(b"a", b"b", 60)
    cursor = [page async for page in db.changes(b"a", b"b", follow=False)][-1].cursor
    await together(*(db.transact(bump) for _ in range(6)))
    pages = [page async for page in db.changes(b"a", b"b", after=cursor, follow=False)]
    assert [int(change.value) for page in pages for change in page.changes] == [*range(1, 7)]


@pytest.mark.parametrize(
    ("hosts", "keys", "body_s", "calls"),
    [(1, [b"a"], 0.008, 700), (1, [b"a", b"z"], 0.1, 80), (3, [b"a"], 0.02, 300), (1, [b"a"], 0.4, 30)],
)
@simulated
async def test_patient_transactions_commit_while_their_queue_moves(fleet, hosts, keys, body_s, calls):
    async def body(tx):
        total = await bump(tx, keys)
        await trio.sleep(body_s)
        return total

    started = await fleet.start(hosts, [b"m"], functions=FUNCTIONS)
    await fleet.place(1, *started)
    began = trio.current_time()
    totals = await together(*(started[at % hosts].server.transact(body) for at in range(calls)))
    assert {*totals} == {*range(1, calls + 1)}
    assert trio.current_time() - began > 2 * started[0].config.leader_wait_s


@simulated
async def test_a_batch_over_several_ranges_leaves_its_hot_key_unlocked(fleet, monkeypatch):
    db = (await fleet.start(1, [b"g", b"p"], functions=FUNCTIONS))[0].server
    await db.batch([(add, key, 1) for key in (b"a", b"h", b"z")])
    await trio.sleep(3)
    monkeypatch.setattr(LockQueue, "enter", None)  # nothing waits for a lock, or for a latch
    monkeypatch.setattr(db._local.coordinator._latches, "watch_leases", None)
    results = await together(
        *(db.batch([(add, b"a%d" % n, 1), (add, b"h%d" % n, 1), (add, b"z", 1)]) for n in range(20))
    )
    monkeypatch.undo()
    assert sorted(each[2] for each in results) == [*range(2, 22)]


@simulated
async def test_a_prepare_cannot_overtake_an_older_one_that_waits(fleet):
    """The old one waits for one key, and young ones that see no lock keep taking the other."""
    db = (await fleet.start(1, [b"m"], functions=FUNCTIONS))[0].server
    await db.put(b"a", b"0")
    coordinator, new_id = db._local.coordinator, db._local.sender.proposer.new_id

    async def hold():
        with coordinator._new_attempt(new_id()) as attempt:
            await attempt.lock([b"y"])
            await trio.sleep(0.5)

    async def after(seconds, *keys):
        await trio.sleep(seconds)
        return (await db.batch([(add, key, 1) for key in keys], idempotency_key=keys[0]))[-1]

    assert await together(hold(), after(0.1, b"a", b"y", b"z"), after(0.2, b"b", b"z")) == [None, 1, 2]


@simulated
async def test_requests_do_not_search_the_queue_while_they_wait(fleet, monkeypatch):
    db = (await fleet.start(1, functions=FUNCTIONS))[0].server
    coordinator, new_id = db._local.coordinator, db._local.sender.proposer.new_id
    searches, real = [], LockQueue._ahead_of
    monkeypatch.setattr(LockQueue, "_ahead_of", lambda *args: searches.append(1) or real(*args))

    async def hold(seconds):
        with coordinator._new_attempt(new_id()) as attempt:
            await attempt.lock([b"a"])
            await trio.sleep(seconds)

    await together(hold(4), *[later(0.1, hold(0)) for _ in range(30)])
    assert 30 <= len(searches) < 200  # one for each poll would be 600


@simulated
async def test_a_queued_lock_is_dropped_when_its_caller_has_gone(fleet):
    leader, other = await fleet.start(2, functions=FUNCTIONS)
    local = other.server._local
    await other.server.put(b"a", b"0")
    with local.coordinator._new_attempt(local.sender.proposer.new_id()) as holder:
        await holder.lock([b"a"])
        with (
            trio.move_on_after(0.1),
            local.coordinator._new_attempt(local.sender.proposer.new_id()) as waiter,
        ):
            await waiter.lock([b"a"])
        await trio.sleep(0.1)
    await trio.sleep(0.3)
    assert not any(each.locks for each in pending(leader.server))


async def later(seconds, job):
    await trio.sleep(seconds)
    return await job


@simulated
async def test_a_rider_can_leave_while_another_of_its_reads_waits_for_its_turn(fleet):
    db = await hot_database(fleet)
    with trio.fail_after(1):
        found = await db.transact(lambda tx: together(tx.get(b"a"), later(1e-5, tx.scan(b"x", b"y"))))
    assert found == [b"0", []]


@simulated
async def test_a_rider_that_has_left_does_not_deadlock_with_its_round(fleet):
    db = await hot_database(fleet)

    async def leaves(tx):
        await tx.get(b"a")
        await tx.scan(b"b", b"c")
        await bump(tx)
        tx.put(b"z", b"7")

    async def stays(tx):
        await bump(tx)
        await later(0.08, tx.get(b"z"))

    with trio.fail_after(1):
        await together(db.transact(leaves), later(1e-4, db.transact(stays)), later(2e-4, db.transact(bump)))
    assert await db.get(b"a") == b"3"


@pytest.mark.parametrize("body_s", [0.06, 0.3])
@simulated
async def test_slow_readers_of_a_hot_key_do_not_run_one_at_a_time(fleet, body_s):
    db = await hot_database(fleet)

    async def read(tx):
        await tx.get(b"a")
        await trio.sleep(body_s)

    with trio.fail_after(2):
        assert await together(*(later(n / 125, db.transact(read)) for n in range(100))) == [None] * 100


@pytest.mark.parametrize("reads", [True, False])
@simulated
async def test_an_unavailable_range_does_not_stall_a_hot_key_of_another(fleet, reads):
    near, far = await fleet.start(2, [b"m"], functions=FUNCTIONS)
    await fleet.place(near.node.router.ranges.find(b"z").group, far)
    await (db := near.server).put(b"z", b"0")
    far.stop(power_lost=True)
    await trio.sleep(5)

    async def both(tx):
        await bump(tx, (b"a", b"z") if reads else (b"a",))
        tx.put(b"z", b"")

    async def repeat(body):
        while True:
            await trio.sleep(0.05)
            await outcome_of(db.transact(body))

    with trio.move_on_after(7):
        await together(*(repeat(bump) for _ in range(6)), later(0.3, repeat(both)), later(0.3, repeat(both)))
    assert int(await db.get(b"a")) > 200


@simulated
async def test_too_large_is_not_reported_before_the_write_that_caused_it(fleet):
    db = await hot_database(fleet)

    async def large(tx):
        if await tx.get(b"a") == b"1":
            tx.call(misbehave, b"a", "large")

    async def look():
        return type(await outcome_of(db.transact(large))), await db.get(b"a")

    async def lingers(tx):
        await tx.get(b"a")
        await trio.sleep(0.2)

    found = await together(db.transact(bump), later(1e-4, look()), later(2e-4, db.transact(lingers)))
    assert found[1] == (TransactionTooLarge, b"1")


@simulated
async def test_impatient_callers_that_retry_at_once_do_not_stop_the_commits(fleet):
    db = (await fleet.start(2, [b"m"], functions=FUNCTIONS))[-1].server
    fleet.latency_s = 0.01

    async def caller():
        while True:
            with trio.move_on_after(0.3):
                await outcome_of(db.transact(bump, (b"a", b"z")))

    totals = []
    for callers in (2, 60):
        with trio.move_on_after(2):
            await together(*(caller() for _ in range(callers)))
        (total,) = {*await db.get_many([b"a", b"z"])}
        totals.append(int(total))
    assert totals[1] - totals[0] > totals[0] / 2 > 2
