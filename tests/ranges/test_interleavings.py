"""Each form of a call, with each change that can come between two of its steps."""

from functools import partial
from itertools import permutations, product

import pytest
import trio

from multiraft.ranges import LockLost
from multiraft.ranges.backup.protocol import SNAPSHOT_CALL
from multiraft.ranges.model.limits import LEASE
from multiraft.ranges.reads import waiting
from tests.ranges.hosts import add, reshape
from tests.ranges.simulated_cluster import intercept, simulated
from tests.ranges.test_everyday import pairs, spread

STORED = [b"c", b"e", b"i", b"k"]
ABSENT = [b"b", b"d", b"f", b"h", b"j", b"l"]
READS = {
    "get": lambda tx: tx.get(b"e"),
    "get of a missing key": lambda tx: tx.get(b"d"),
    "get_many": lambda tx: tx.get_many([b"c", b"d", b"j", b"k"]),
    **{
        f"scan, reverse={reverse}, limit={limit}": partial(
            lambda tx, **how: tx.scan(b"a", b"m", **how), reverse=reverse, limit=limit
        )
        for reverse, limit in product([False, True], [None, 1, 3])
    },
}


@pytest.mark.slow
@simulated
async def test_a_transaction_commits_only_what_its_reads_still_return(fleet):
    async def copy(tx, read, changes):
        found = await read(tx)
        if changes:
            key, value = changes.pop()
            await (other.delete(key) if value is None else other.put(key, value))
        tx.put(b"z", repr(found).encode())

    first, second, _ = await spread(fleet)
    db, other = first.server, second.server
    await db.put_many(dict.fromkeys(STORED, b"old"))
    changes = [*product(STORED + ABSENT, [b"new"]), *product(STORED, [None])]
    for (name, read), (key, value) in product(READS.items(), changes):
        await db.transact(copy, read, [(key, value)])
        assert await db.get(b"z") == repr(await db.transact(read)).encode(), (name, key, value)
        await (db.put(key, b"old") if key in STORED else db.delete(key))


@simulated
async def test_a_snapshot_has_no_commit_that_came_between_the_pins_of_its_ranges(fleet):
    async def staggered(send):
        sent.append(send)
        if len(sent) == late:
            await trio.sleep(0.1)
            await hosts[1].server.batch([(add, key, 1) for key in (b"a", b"h", b"q")])
            await trio.sleep(0.1)
        return await send()

    hosts = await spread(fleet)
    await hosts[0].server.batch([(add, key, 1) for key in (b"a", b"h", b"q")])
    intercept(hosts[0], SNAPSHOT_CALL, staggered)
    for span, late in product([(b"a", b"i"), (b"h", b"r"), (b"a", b"r"), (b"", None)], [1, 2, 3]):
        sent = []
        async with hosts[0].server.snapshot(*span) as view:
            values = [value for _, value in await pairs(view.scan())]
        assert len(values) > 1
        assert len({*values}) == 1, (span, late)
        await trio.sleep(1)


@simulated
async def test_a_repeat_has_the_results_in_the_order_of_the_calls(fleet):
    hosts = await spread(fleet)
    for keys in (*permutations([b"a", b"b", b"h", b"q"], 3), (b"a", b"h", b"b", b"i")):
        calls = [(add, key, 100**at) for at, key in enumerate(keys)]
        first, *repeats = [await host.server.batch(calls, idempotency_key=repr(keys)) for host in hosts]
        assert repeats == [first, first], keys


@simulated
async def test_a_wait_ends_only_when_its_key_has_changed(fleet, monkeypatch):
    async def wait():
        await db.wait([seen])
        ended.set()

    async def as_a_lagging_replica(*arguments):
        """It has an earlier version of the key, and takes that for a change."""
        return answers.pop() if answers else await serve(*arguments)

    serve, answers = waiting.Waiting._serve, [[True]]
    monkeypatch.setattr(waiting.Waiting, "_serve", as_a_lagging_replica)
    first, _, third = await spread(fleet)
    db, ended = first.server, trio.Event()
    await db.put(b"h", b"")
    seen = await db.watch(b"h")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        for disturb in (
            partial(db.put, b"h\0", b""),
            partial(reshape, db.cluster.split, b"h"),
            partial(reshape, db.cluster.merge, b"h"),
            partial(fleet.place, 2, third),
        ):
            await trio.sleep(1)
            await disturb()
            assert not ended.is_set(), disturb
        await db.delete(b"h")
        with trio.fail_after(2):
            await ended.wait()
    assert not answers


def held_up(db, monkeypatch):
    """Writes through `db` wait for the event that this returns."""

    async def request(calls, seen, key):
        if any(len(call) > 2 for call in calls):
            await resumed.wait()
        return await real(calls, seen, key)

    real, resumed = db._backend.request, trio.Event()
    monkeypatch.setattr(db._backend, "request", request)
    return resumed


@pytest.mark.parametrize("step", ["renewal", "release"])
@simulated
async def test_a_late_write_of_a_lost_lock_leaves_the_next_holder_alone(fleet, monkeypatch, step):
    async def lose():
        with pytest.raises(LockLost, match="taken over"):
            await lock.__aexit__(None, None, None)

    first, second, _ = await spread(fleet)
    lock = await first.server.lock(b"h", ttl=1).__aenter__()
    resumed, db = held_up(first.server, monkeypatch), second.server
    async with trio.open_nursery() as nursery:
        if step == "release":
            nursery.start_soon(lose)
        async with db.lock(b"h", ttl=1000):
            before = [await db.watch(key) for key in (b"h", b"h" + LEASE)]
            resumed.set()
            await trio.sleep(2)
            assert [(await db.watch(each.key)).version for each in before] == [v.version for v in before]
    if step == "renewal":
        await lose()


@pytest.mark.slow
@pytest.mark.parametrize("change", ["taken", "renewed", "used for data"])
@simulated
async def test_a_lock_that_was_seen_free_is_not_taken_after_a_change(fleet, monkeypatch, change):
    async def take():
        with pytest.raises(ValueError, match="holds data"):
            await first.server.lock(b"h").__aenter__()

    first, second, third = await spread(fleet)
    resumed, rival = held_up(first.server, monkeypatch), second.server.lock(b"h", ttl=1)
    if change == "renewed":
        await rival.__aenter__()
        renewals = held_up(second.server, monkeypatch)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(take)
        await trio.sleep(3)
        if change == "renewed":
            renewals.set()
        else:
            await (rival.__aenter__() if change == "taken" else third.server.put(b"h", b"data"))
        await trio.sleep(0.2)
        before = await third.server.get(b"h")
        resumed.set()
        await trio.sleep(2)
        assert await third.server.get(b"h") == before
        await third.server.put(b"h", b"data")  # ends the wait
