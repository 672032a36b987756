"""Every kind of read has the same guarantees. On simulated hosts.

It sees acknowledged writes, and no expired item returns. Add a new read to `READS`.
"""

from functools import partial
from itertools import combinations_with_replacement
from types import SimpleNamespace

import pytest
import trio

from multiraft import MultiraftError, NoLeader, OutcomeUnknown
from multiraft.cluster.machine.standing import leads
from multiraft.cluster.routing.range_map import Range
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.ranges import Compacted, Seen, UnknownFunction, WatchConflict, function
from multiraft.ranges.feeds import cursors, pages
from multiraft.ranges.reads.long_polls import CHECK_S
from multiraft.ranges.requests import replica
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.upkeep import expiry, housekeeping
from tests.ranges.hosts import FUNCTIONS, add, lease, listed, push, until
from tests.ranges.simulated_cluster import intercept, outcome_of, simulated

pytestmark = pytest.mark.slow
KEY = b"m"
"""The first of its range."""


@function("exists", read_only=True)
def exists(item):
    return item.value is not None


async def found(how, db):
    """Whether this kind of read finds the key."""
    match how:
        case "get":
            return await db.get(KEY) is not None
        case "query":
            return await db.query(exists, KEY)
        case "batch" | "two ranges":
            return (await db.batch([(exists, b"z" if how == "batch" else b"a"), (exists, KEY)]))[1]
        case "get_many" | "get_many of two ranges":
            return (await db.get_many([KEY] if how == "get_many" else [KEY, b"a"]))[0] is not None
        case "call":
            return await db.call(exists, KEY)
        case "tx.get":
            return await db.transact(lambda tx: tx.get(KEY)) is not None
        case "tx.get_many":
            return (await db.transact(lambda tx: tx.get_many([KEY, b"a"])))[0] is not None
        case "tx.preview":
            return await db.transact(lambda tx: tx.preview(exists, KEY))
        case "tx.check":
            return isinstance(
                await outcome_of(db.transact(lambda tx: tx.check([Seen(KEY, 0)]))), WatchConflict
            )
        case "watch":
            return (await db.watch(KEY)).version > 0
        case "scan":
            return KEY in [key async for key, _ in db.scan(b"l", KEY + b"\0")]
        case "reverse scan":
            return KEY in [key async for key, _ in db.scan(b"l", b"n", reverse=True)]
        case "tx.scan in reverse":
            return bool(await db.transact(lambda tx: tx.scan(KEY, b"n", reverse=True)))
        case "snapshot" | "snapshot of two ranges":
            async with db.snapshot(KEY if how == "snapshot" else b"a", b"n") as view:
                return await view.get(KEY) is not None
        case "scan with others":
            await db.put(b"z", b"")
            return KEY in dict((await db.scan_page(KEY, None)).items)
        case "after a large read":
            return (await db.batch([(listed, b"x"), (exists, KEY)]))[1]
        case "write between puts":
            pipeline, result = db.pipeline(), Later()
            pipeline.put(b"z", b"", Later())
            pipeline.batch([(exists, KEY), (add, b"n", 1)], result)
            pipeline.put(b"z", b"", Later())
            return (await result)[0]
        case "list_keys":
            return KEY in (await db.list_keys())[1]
        case "tx.query":
            return await db.transact(lambda tx: tx.query(exists, KEY))
        case "tx.scan":
            return bool(await db.transact(lambda tx: tx.scan(KEY, b"n")))
        case "check":
            return isinstance(await outcome_of(db.batch([], watch=[Seen(KEY, 0)])), WatchConflict)
        case "count":
            return await db.count() == 2
        case "changes":
            return any([page.changes async for page in db.changes(KEY, follow=False)])


BY_CLOCK = ["get", "query", "batch", "two ranges", "watch", "scan", "list_keys", "tx.query", "tx.scan"]
BY_CLOCK += ["reverse scan", "tx.scan in reverse", "get_many", "get_many of two ranges", "call"]
BY_CLOCK += ["tx.get", "tx.get_many", "tx.preview", "tx.check"]
READS = [*BY_CLOCK, "check", "count", "changes", "snapshot", "snapshot of two ranges"]


async def start(fleet, count):
    """The first host has the only replicas. They have one other key."""
    hosts = await fleet.start(count, (KEY,), functions=[*FUNCTIONS, exists])
    await hosts[0].server.retain_changes(b"", None, 60)
    for host in hosts:
        await host.server.put(b"a", b"0")
    return [each.server for each in hosts]


def resolve_late(monkeypatch):
    async def slowly(*arguments):
        await trio.sleep(0.5)
        await resolve(*arguments)

    resolve = Proposer.resolve
    monkeypatch.setattr(Proposer, "resolve", slowly)


@simulated
async def test_reads_wait_for_the_intents_of_an_acknowledged_write(fleet, monkeypatch):
    resolve_late(monkeypatch)
    for db in await start(fleet, 2):
        for how in READS:
            assert not await found(how, db), how
            await db.batch([(add, b"a", 1), (add, KEY, 1)])
            assert await db.get(KEY, stale=True) is None
            assert await found(how, db), how
            await db.delete(KEY)


@simulated
async def test_a_replica_that_has_missed_a_write_does_not_answer(fleet):
    *_, remote = await start(fleet, 4)
    group, members = remote.range_of(KEY), fleet.hosts[:3]
    await fleet.place(group, *members)
    for how in READS:
        for is_remote in (False, True):
            (leader,) = (each for each in members if leads(each.node.host.group(group)))
            behind = next(each for each in members[1:] if each is not leader)
            remote.cluster.router.answered(group, behind.address, behind.address)
            fleet.network.block([(leader, behind)])
            await leader.server.put(KEY, b"")
            assert await behind.server.get(KEY, stale=True) is None
            fleet.world.after(0.1, fleet.network.heal)
            assert await found(how, remote if is_remote else behind.server), how
            await behind.server.delete(KEY)


@simulated
async def test_a_read_whose_reply_is_lost_is_repeated(fleet):
    async def lose_two(send):
        replies.append(reply := await send())
        if len(replies) <= 2:
            raise OutcomeUnknown("injected")
        return reply

    _, db = await start(fleet, 2)
    await db.put(KEY, b"")
    intercept(fleet.hosts[1], "cluster-at", lose_two)
    for how in READS:
        replies = []
        assert await found(how, db), how
    replies = []
    assert await db.get(KEY, stale=True) == b""


@simulated
async def test_a_read_fails_with_its_barrier(fleet, monkeypatch, tmp_path):
    async def refuse(_):
        raise NoLeader("injected")

    hosts = await start(fleet, 2)
    monkeypatch.setattr(Group, "read_barrier", refuse)
    monkeypatch.setattr(Group, "start_barrier", lambda _, waiter: waiter.fail(NoLeader("injected")))
    for db in hosts:
        for how in READS:
            if not how.endswith("check"):
                assert type(await outcome_of(found(how, db))) is NoLeader, how
        assert type(await outcome_of(db.wait([Seen(KEY, 0)]))) is NoLeader
        assert isinstance(await outcome_of(db.backup(tmp_path)), MultiraftError)


@simulated
async def test_an_item_expires_at_its_millisecond_and_stays_expired_for_a_slower_clock(fleet, monkeypatch):
    monkeypatch.setattr(housekeeping, "INTERVAL_S", 1000)
    (db,) = await start(fleet, 1)
    await db.call(push, b"x", *[b""] * (replica.INLINE_FIELDS + 1))
    now = db.now_ms()
    db.cluster.host.now_ms = lambda: now
    for how in [*BY_CLOCK, "scan with others", "after a large read", "write between puts"]:
        now += 1000
        await db.call(lease, KEY, b"", 10)
        for step, expected in ((9, True), (1, False), (-5, False)):
            now += step
            assert await found(how, db) == expected, (how, step)


@simulated
async def test_the_leader_deletes_each_item_when_it_has_expired(fleet, monkeypatch):
    monkeypatch.setattr(expiry, "SWEEP_KEYS", 2)
    (db,) = await start(fleet, 1)
    for number, seconds in enumerate([9, 1, 1, 1, 5, 5, 100]):
        await db.call(lease, b"m%d" % number, b"", 1000 * seconds)
    for left in (5, 3, 2):
        await trio.sleep(4)
        assert await db.count() == left
        await db.call(lease, KEY, b"", 500)


@simulated
async def test_wait_returns_after_each_kind_of_change_and_no_other(fleet):
    async def wait(db, seen, done):
        done.resolve(await outcome_of(db.wait(seen)))

    hosts = await start(fleet, 2)
    db = hosts[0]
    batch = partial(db.batch, [(add, b"a", 1), (add, KEY, 1)])
    for change in (partial(db.put, KEY, b"1"), partial(db.delete, KEY), batch, db.clear):
        await db.put(KEY, b"1")
        seen, waits = [await db.watch(b"b"), await db.watch(KEY)], [Later() for _ in range(4)]
        for each, done in zip(hosts * 2, waits, strict=True):
            fleet.nursery.start_soon(wait, each, seen, done)
        with trio.move_on_after(1):  # it shares their poll
            await db.wait(seen)
        await db.put(KEY + b"\0", b"")
        await trio.sleep(12)
        assert not any(each.is_known for each in waits)
        await change()
        with trio.fail_after(0.5):
            assert [await each for each in waits] == [None] * 4


@simulated
async def test_large_reads_from_another_host_come_in_bounded_replies(fleet, monkeypatch):
    async def measure(send):
        sizes.append(len(reply := await send()))
        return reply

    monkeypatch.setattr(replica, "ANSWER_BYTES", 1000)
    monkeypatch.setattr(replica, "INLINE_FIELDS", 3)
    _, db = await start(fleet, 2)
    lists = {b"%d" % n: [bytes([at]) * 200 for at in range(2 + n // 9 * 2)] for n in range(12)}
    await db.batch([(push, key, *values) for key, values in lists.items()])
    intercept(fleet.hosts[1], "cluster-at", measure)
    pipeline, results, sizes = db.pipeline(), {key: Later() for key in lists}, []
    for key, result in results.items():
        pipeline.batch([(listed, key, None, True)], result)
    assert {key: (await each)[0][::-1] for key, each in results.items()} == lists
    assert max(sizes) < 1500


@simulated
async def test_a_read_of_a_function_that_the_replica_lacks_fails_alone(fleet):
    _, db = await start(fleet, 2)
    del fleet.hosts[0]._machines.functions["exists"]
    for read in (
        partial(found, "query", db),
        partial(found, "batch", db),
        partial(db.query, exists, KEY, stale=True),
    ):
        assert type(await outcome_of(read())) is UnknownFunction
    assert await db.get(b"a") == b"0"


@simulated
async def test_pages_of_any_size_have_each_key_of_their_span_once(fleet):
    (db,) = await start(fleet, 1)
    keys = [b"\0", b"a", b"a\0", b"l\xff", KEY, KEY + b"\0", b"z"]
    for key in keys:
        await db.put(key, b"0")
    await db.call(lease, KEY, b"0", 10**9)
    assert (
        (await db.list_keys(tag=7))[1]
        == [key for key, _ in (await db.scan_page(KEY, None, tag=7)).items]
        == [KEY]
    )
    for first, end in combinations_with_replacement([*keys, b"zz"], 2):
        expected = [(key, b"0") for key in keys if first <= key < end]
        assert [each async for each in db.scan(first, end)] == expected
        assert await db.transact(lambda tx, *span: tx.scan(*span, limit=3), first, end) == expected[:3]
        for limits in ({"limit": 1}, {"max_bytes": 3}):
            at, items = first, []
            while at != end:
                page, at, _ = await db.scan_page(at, end, **limits)
                assert len(page) <= 1
                items += page
            assert items == expected


@simulated
async def test_a_pipelined_read_does_not_overtake_one_that_is_sent_again(fleet, monkeypatch):
    monkeypatch.setattr(replica, "INLINE_FIELDS", 1)
    for db in await start(fleet, 2):
        await db.call(push, KEY, b"1", b"2")
        pipeline, results = db.pipeline(), []
        for limit in (1, 2, 0):
            pipeline.batch([(listed, KEY, limit)], SimpleNamespace(resolve=results.extend))
        await trio.sleep(1)
        assert results == [[b"1"], [b"1", b"2"], []]


@simulated
async def test_a_replica_does_not_answer_for_keys_that_it_has_split_off(fleet):
    hosts = await start(fleet, 2)
    group = hosts[0].range_of(KEY)
    await hosts[0].put(b"x", b"")
    right = await hosts[0].cluster.split(b"x")
    await until(lambda: all(right in db.cluster.router.table.groups for db in hosts))
    await fleet.place(right, fleet.hosts[1])
    for db in hosts:
        db.cluster.router.ranges.update(Range(group, KEY, None))
        pipeline, results = db.pipeline(), {KEY: Later(), b"x": Later()}
        for key, result in results.items():
            pipeline.batch([(exists, key)], result)
        assert [await each for each in results.values()] == [[False], [True]]


@pytest.mark.parametrize("follow", [False, True])
@simulated
async def test_a_feed_of_one_key_misses_nothing_at_any_limit(fleet, monkeypatch, follow):
    for limit in ("PAGE_BYTES", "SKIPPED_MAX", "GAP_ROWS"):
        monkeypatch.setattr(pages, limit, 2)
    (db,) = await start(fleet, 1)
    fields, cursor, feed = {}, None, None
    for others in range(5):
        for _ in range(others):
            await db.put(b"z", b"")
        count = await db.call(push, KEY, b"1", b"2", b"3")
        if feed is None or not follow:
            feed = db.changes(KEY, KEY + b"\0", after=cursor, follow=follow)
        with trio.move_on_after(1):
            async for page in feed:
                cursor = page.cursor
                for change in page.changes:
                    assert not fields.keys() & change.fields
                    fields |= change.fields
                if follow and len(fields) == count:
                    break
        assert len(fields) == count


@pytest.mark.parametrize("change", ["split", "merge"])
@simulated
async def test_a_feed_that_ends_waits_for_intents_behind_a_boundary_that_it_does_not_know(
    fleet, monkeypatch, change
):
    async def late(*arguments):
        await trio.sleep(1.5)
        await resolve(*arguments)

    async def catch_up(*arguments):
        await real(*arguments)
        monkeypatch.setattr(replica.Replicas, "catch_up", real)
        await db.cluster.merge(b"x")

    (db,) = await start(fleet, 1)
    cursor = (await anext(db.changes(KEY, follow=False))).cursor
    feed, resolve, real = (
        db.changes(KEY, after=cursor, follow=False),
        Proposer.resolve,
        replica.Replicas.catch_up,
    )
    await db.cluster.split(b"x")
    for _ in range(9):  # its mark gets ahead of the left range's
        await db.delete(b"y")
    await trio.sleep(3)
    monkeypatch.setattr(Proposer, "resolve", late)
    await db.batch([(add, b"a", 1), (add, b"z", 1)])
    if change == "merge":
        monkeypatch.setattr(replica.Replicas, "catch_up", catch_up)
    assert [each.key async for page in feed for each in page.changes] == [b"z"]


@simulated
async def test_a_waiting_feed_gets_the_changes_that_arrive_in_a_snapshot(fleet):
    async def read():
        async for page in db.changes(KEY):
            keys.extend(each.key for each in page.changes)

    (db,), keys = await start(fleet, 1), []
    fleet.nursery.start_soon(read)
    await trio.sleep(2.5 * CHECK_S)
    machine = db.cluster.host.group(db.range_of(KEY)).machine
    machine.restore([*machine.snapshot()])
    await db.put(KEY, b"")  # the poll watches the replaced state, which does not see this
    await trio.sleep(3)
    assert keys == [KEY]


@simulated
async def test_an_initial_scan_does_not_overtake_the_history(fleet, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_BYTES", 2)
    monkeypatch.setattr(pages, "SKIPPED_MAX", 2)
    (db,) = await start(fleet, 1)
    await db.put(b"b", b"0")
    feed = db.changes(b"a", KEY, follow=False)
    assert [each.key for each in (await anext(feed)).changes] == [b"a"]
    for _ in range(5):
        await db.call(add, b"b", 1)
    cursor, values = None, []
    async for page in feed:
        cursor = page.cursor
        values += [each.value for each in page.changes]
    values += [
        each.value
        async for page in db.changes(b"a", KEY, after=cursor, follow=False)
        for each in page.changes
    ]
    assert values == [b"5"]


@pytest.mark.parametrize("gap", ["clear", "retention off and on", "an earlier state", "another cluster"])
@simulated
async def test_a_feed_refuses_a_cursor_that_it_cannot_continue(fleet, gap):
    db = (await fleet.start(1))[0].server
    await db.retain_changes(b"", None, 60)
    await db.put(KEY, b"")
    cursor = [page async for page in db.changes(follow=False)][-1].cursor
    cluster, [(start, end, place)] = cursors._parse(cursor)
    if gap == "clear":
        await db.clear()
    elif gap == "retention off and on":
        await db.retain_changes(b"", None, 0)
        await db.delete(KEY)
        await db.retain_changes(b"", None, 60)
    elif gap == "an earlier state":
        cursor = cursors.encode(cluster, [(start, end, place._replace(position=place.position + (1 << 32)))])
    else:
        cursor = cursors.encode(cluster + 1, [(start, end, place)])
    with pytest.raises(Compacted):
        await anext(db.changes(after=cursor, follow=False))
