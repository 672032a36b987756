"""Contending transactions take turns, on one host and across hosts."""

from functools import partial
from itertools import combinations
from random import Random
from statistics import mean

import pytest
import trio

from multiraft.engine.groups.later import Later
from multiraft.errors import OutcomeUnknown
from multiraft.ranges.model.functions import PUT
from multiraft.ranges.remote.requests import Begin, CancelStep, EndStep, Tx
from multiraft.ranges.transactions.contention import Contention
from multiraft.ranges.transactions.latch_server import ACQUIRE, RELEASE
from multiraft.ranges.transactions.latch_table import Claim, LatchTable
from multiraft.ranges.transactions.latches import LEASE_S, Holder
from tests.clients.simulated import Link
from tests.ranges.hosts import FUNCTIONS, add
from tests.ranges.simulated_cluster import simulated
from tests.ranges.test_contention import bump, together

pytestmark = pytest.mark.slow

ACCOUNTS = [b"%c" % letter for letter in b"azcfhknpsu"]
FORMS = {
    "transact": lambda db, keys: db.transact(bump, keys),
    "batch": lambda db, keys: db.batch([(add, key, 1) for key in keys]),
}


async def three_hosts(fleet):
    """Each leads one range."""
    hosts = await fleet.start(3, [b"g", b"m"], functions=FUNCTIONS)
    for group, host in enumerate(hosts, 1):
        await fleet.place(group, host)
    return [host.server for host in hosts]


async def load(databases, form, accounts, callers, each):
    async def work(db):
        for _ in range(each):
            sent = trio.current_time()
            await FORMS[form](db, random.sample(accounts, 2))
            waits.append(trio.current_time() - sent)

    random, waits, began = Random(1), [], trio.current_time()
    assert not any(await together(*(work(databases[n % len(databases)]) for n in range(callers))))
    return len(waits) / (trio.current_time() - began), max(waits) / mean(waits)


@pytest.mark.parametrize("accounts", [2, 10])
@pytest.mark.parametrize("through", [1, 3])
@pytest.mark.parametrize("form", FORMS)
@simulated
@pytest.mark.release
async def test_more_callers_keep_the_rate(fleet, form, through, accounts):
    databases = (await three_hosts(fleet))[:through]
    used = ACCOUNTS[:accounts]
    alone, _ = await load(databases, form, used, 1, 20)
    rate, slowest = await load(databases, form, used, 36, 4)
    assert rate >= 0.8 * alone
    assert slowest <= 10
    assert sum(map(int, await databases[0].get_many(used))) == 2 * (20 + 36 * 4)
    assert sum(db._local.coordinator.conflicts for db in databases) < 1.5 * 36 * 4
    await expect_all_released(databases)


async def expect_all_released(databases):
    await trio.sleep(0.1)  # less than a lease
    for each in map(latches, databases):
        assert not (each.holders)
        assert not (each.lapsed)
        assert not (each.table.held)
        assert not (each.table.queues)
        assert not (each.server._claims)


def latches(db):
    return db._local.coordinator._latches


async def hold(db, *keys):
    holder = Holder(latches(db), db._local.sender.proposer.new_id())
    await db.get_many(keys)
    latches(db).note_contended(keys)
    await holder.acquire(dict.fromkeys(keys, True))
    return holder


@pytest.mark.parametrize("elsewhere", [0, 1])
@simulated
async def test_a_holder_that_hangs_delays_others_for_its_lease(fleet, elsewhere):
    databases = await three_hosts(fleet)
    await hold(databases[elsewhere], b"a")
    began = trio.current_time()
    assert await databases[0].transact(bump) == 1
    assert 0.9 * LEASE_S < trio.current_time() - began < 2 * LEASE_S


@simulated
async def test_callers_that_give_up_leave_no_latch_behind(fleet):
    databases = await three_hosts(fleet)
    with await hold(databases[1], b"a"), trio.move_on_after(0.1):
        await together(*(form(db, [b"a", b"z"]) for form in FORMS.values() for db in databases * 2))
    await expect_all_released(databases)


@simulated
async def test_leaders_of_a_release_without_latches_are_passed_over(fleet):
    databases = await three_hosts(fleet)
    for name in (ACQUIRE, RELEASE):
        del databases[1].cluster.host._calls._handlers[name]
    await load(databases[::2], "transact", ACCOUNTS, 8, 4)
    assert sum(int(each or 0) for each in await databases[0].get_many(ACCOUNTS)) == 64


@simulated
async def test_a_transaction_on_all_accounts_does_not_starve(fleet):
    databases = await three_hosts(fleet)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load, databases, "batch", ACCOUNTS, 12, 1000)
        await trio.sleep(0.2)
        with trio.fail_after(1):
            await databases[1].transact(bump, ACCOUNTS)
        nursery.cancel_scope.cancel()


@simulated
async def test_requests_for_a_stuck_range_do_not_take_turns_at_holding_a_healthy_key(fleet):
    db = (await fleet.start(1, [b"m"], functions=FUNCTIONS))[0].server
    await db.put(b"a", b"0")
    db._local.sender.replicas.pause.begin((b"m", None))
    async with trio.open_nursery() as nursery:
        for n in range(10):
            nursery.start_soon(
                partial(db.batch, [(add, b"z%d" % n, 1), (add, b"b", 1)], idempotency_key=str(n))
            )
        await trio.sleep(0.1)
        with trio.fail_after(2 * LEASE_S):
            for _ in range(5):
                await db.transact(bump, [b"b"])
        db._local.sender.replicas.pause.end((b"m", None))
    assert await db.get(b"b") == b"15"


@pytest.mark.parametrize("seed", range(20))
def test_a_table_grants_no_conflicting_claims_and_starves_none(seed):
    random, table, claims = Random(seed), LatchTable(), []
    for step in range(1000):
        claim = Claim(
            {key: random.random() < 0.7 for key in random.sample(ACCOUNTS, random.choice([1, 2, 2, 10]))},
            step.to_bytes(2),
        )
        claim.on_grant = list
        table.enter(claim)
        claims.append(claim)
        granted = [each for each in claims if each.is_granted]
        for one, other in combinations(granted, 2):
            assert not any(one.keys[key] or other.keys[key] for key in one.keys.keys() & other.keys)
        assert step - int.from_bytes(claims[0].age) < 150
        if len(claims) > 20:
            claims.remove(leaving := claims[-1] if random.random() < 0.1 else granted[0])
            table.leave(leaving)
    for claim in claims:
        table.leave(claim)
    assert not (table.held)
    assert not (table.queues)


@pytest.mark.parametrize(
    ("keys_of", "hot"),
    [
        (lambda n: [b"z", b"a"] if n % 2 else [b"a", b"z"], [b"a"]),
        (lambda n: [b"a%d" % n, b"z"], [b"z"]),
        (lambda n: [ACCOUNTS[n % 2]], [b"a", b"z"]),
        (lambda n: Random(n).sample(ACCOUNTS, 2), []),
    ],
)
def test_only_a_key_that_all_rivals_share_gets_a_convoy(keys_of, hot):
    contention = Contention()
    for n in range(100):
        contention.conflicted(b"%d" % n, keys_of(n), None, 0)
    assert sorted(contention.hot) == hot


def test_a_queue_makes_a_key_hot_however_slowly_it_moves():
    contention = Contention()
    for now in (0, 2, 4):
        contention.conflicted(b"%d" % now, [b"a"], None, now, waiting=8)
    assert contention.first_hot([b"a"], 4)


def test_a_rare_exception_does_not_part_keys_that_are_written_together():
    contention = Contention()
    for n in range(1, 200):
        contention.note([b"a", b"z"] if n % 20 else [b"a"], n / 10)
        assert contention.partners(b"a") == {b"a", b"z"}


@simulated
async def test_a_nested_transaction_waits_for_its_parent_for_only_one_lease(fleet):
    async def inner(tx):
        tx.put(b"zlog", await tx.get(b"a") or b"")

    async def outer(tx):
        await bump(tx, [b"a", b"z"])
        await db.transact(inner)

    db = (await fleet.start(1, [b"m"], functions=FUNCTIONS))[0].server
    await db.put(b"a", b"0")
    with trio.fail_after(2 * LEASE_S):
        assert await together(db.transact(outer), db.transact(outer)) == [None, None]


@pytest.mark.parametrize("websocket", [True, False])
@simulated
async def test_a_client_that_freezes_costs_one_lease_however_many_it_has_queued(fleet, websocket):
    async def body(tx):
        if is_frozen:
            await trio.sleep_forever()
        await bump(tx, ACCOUNTS[:2])

    (host,) = await fleet.start(1, [b"m"], functions=FUNCTIONS)
    db, client, is_frozen = host.server, Link(host, websocket=websocket).db, False
    await client.put(b"a", b"0")
    async with trio.open_nursery() as nursery:
        with await hold(db, b"a"):
            for _ in range(20):
                nursery.start_soon(client.transact, body)
            await trio.sleep(0.1)
            assert len(latches(db).table.queues[b"a"]) == 20
            is_frozen = True
        with trio.fail_after(2 * LEASE_S):
            await FORMS["batch"](db, ACCOUNTS[:3])
        nursery.cancel_scope.cancel()


@simulated
async def test_a_queue_that_moves_may_take_longer_than_any_timeout(fleet):
    async def take_turn():
        with await hold(db, b"a") as holder:
            await trio.sleep(0.8 * LEASE_S)
            held.append(holder.is_held)

    db, held = (await fleet.start(1, [b"m"], functions=FUNCTIONS))[0].server, []
    count = int(5 * db.cluster.host.config.leader_wait_s / LEASE_S)
    assert not any(await together(*(take_turn() for _ in range(count))))
    assert held == [True] * count


@simulated
async def test_behind_holders_that_hang_a_request_goes_on_without_latches(fleet):
    db = (await fleet.start(1, [b"m"], functions=FUNCTIONS))[0].server
    limit_s = 3 * db.cluster.host.config.leader_wait_s
    async with trio.open_nursery() as nursery:
        for _ in range(int(2 * limit_s / LEASE_S)):
            nursery.start_soon(hold, db, b"a")
        await trio.sleep(0.1)
        with trio.fail_after(limit_s + 1):
            assert await db.transact(bump) == 1


@simulated
async def test_keys_in_opposite_orders_do_not_wait_for_each_other_at_their_leaders(fleet):
    async def take_turn(db, *keys):
        with Holder(latches(db), db._local.sender.proposer.new_id()) as holder:
            await holder.acquire(dict.fromkeys(keys, True))

    first, _, last = await three_hosts(fleet)
    for db in (first, last):
        (await hold(db, b"a", b"z")).release()
    await trio.sleep(0.1)
    with trio.fail_after(LEASE_S / 2):
        assert not any(await together(take_turn(first, b"a", b"z"), take_turn(last, b"z", b"a")))


@simulated
async def test_a_cancel_does_not_overtake_a_commit_without_reads(fleet):
    (host,) = await fleet.start(1, [b"m"], functions=FUNCTIONS)
    await host.server.put(b"a", b"0")
    service, ended = Link(host, websocket=True)._service, Later()
    step = partial(Tx, host.address, b"name", Begin(b"key", b"a", b""))
    assert service.start(step(EndStep("commit", [[PUT, b"a", b"1"]], None, None)), ended, set())
    await service.run(step(CancelStep()))
    with pytest.raises(OutcomeUnknown):
        await ended
    assert await host.server.get(b"a") == b"0"


@simulated
async def test_one_stalled_post_client_leaves_later_ones_their_latches(fleet):
    async def body(tx):
        await trio.sleep(next(pauses))
        await bump(tx, ACCOUNTS[:4])

    (host,) = await fleet.start(1, [b"m"], functions=FUNCTIONS)
    db, client, pauses = host.server, Link(host, websocket=False).db, iter([0, 50])
    async with trio.open_nursery() as nursery:
        with await hold(db, b"a"):
            nursery.start_soon(client.transact, body)
            await trio.sleep(0.1)
            await db.put(b"a", b"0")
        await trio.sleep(1)
        await load([client], "transact", ACCOUNTS[:4], 24, 4)
        assert latches(db).lapsed
        assert db._local.coordinator.conflicts < 1.3 * 24 * 4
        nursery.cancel_scope.cancel()
