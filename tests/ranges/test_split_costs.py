"""A database that has split and merged reads about as many rows as one that began with the same ranges.

On simulated hosts, whose rows are counted as they are read.
"""

from collections import Counter
from functools import cache
from random import Random

import pytest
import trio

from multiraft import MultiraftError
from multiraft.engine.peers.upgraded import Upgraded
from multiraft.ranges.state.rows import KEY_AT
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.upkeep import due_items, expiry, repacking
from multiraft.testing.simulator.rows import MemoryRows
from tests.ranges.hosts import FUNCTIONS, lease, reshape
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow
RANGES, ITEMS = 16, 800
KEYS = [b"%04d" % number for number in range(ITEMS)]
BOUNDARIES = KEYS[:: ITEMS // RANGES][1:]
HISTORIES = ["ascending", "descending", "random"]
DAY_MS = 86_400_000


def count_rows(patch):
    """Rows that iterators have yielded, by the letter of their table."""
    read, real = Counter(), MemoryRows.iterate

    def counted(rows):
        for row in rows:
            read[chr(row[0][KEY_AT - 1])] += 1
            yield row

    patch.setattr(MemoryRows, "iterate", lambda *args, **options: counted(real(*args, **options)))
    return read


async def start(fleet, history, fill=None):
    """A database with `BOUNDARIES`. Unless its history is "even", it had one range during `fill`."""
    (host,) = await fleet.start(1, BOUNDARIES if history == "even" else (), functions=FUNCTIONS)
    db, random = host.server, Random(1)
    if fill is not None:
        await fill(db)
    orders = {"even": [], "ascending": BOUNDARIES, "descending": BOUNDARIES[::-1]}
    for key in orders.get(history, random.sample(BOUNDARIES, len(BOUNDARIES))):
        await reshape(db.cluster.split, key)
        if history == "random":
            await split_and_merge(db, random.choice(KEYS) + b"!")
    await trio.sleep(3)
    return db


async def split_and_merge(db, key):
    await reshape(db.cluster.split, key)
    await reshape(db.cluster.merge, key)


def cost(scene, history, *arguments):
    found = []

    @simulated
    async def run(fleet):
        with pytest.MonkeyPatch.context() as patch:
            found.append(await scene(fleet, patch, history, *arguments))

    run()
    return found[0]


@cache
def even_cost(scene, *arguments):
    return cost(scene, "even", *arguments)


def histories(db):
    machines = (group.machine for group in db.cluster.host.groups.values())
    return [each.keys.history for each in machines if hasattr(each, "keys") and each.keys.history]


# --- expiry ---------------------------------------------------------------------------------------

LIFETIMES_MS = {
    "steady": lambda number: 5000 + number * 7919 % 20_000,
    "mass": lambda number: 5000 + number * 7919 % 100,
    "one moment": lambda _: 5000,
    "in key order": lambda number: 5000 + number,
    "one range": lambda number: 5000 if number < ITEMS // RANGES else DAY_MS,
}


async def expiring(fleet, patch, history, load):
    patch.setattr(expiry, "SWEEP_KEYS", 10)
    db, lifetime = await start(fleet, history), LIFETIMES_MS[load]
    await db.batch([(lease, key, b"", lifetime(number)) for number, key in enumerate(KEYS)])
    read = count_rows(patch)
    await trio.sleep(28)
    rows = read["x"]
    assert await db.count() == sum(lifetime(number) == DAY_MS for number in range(ITEMS))
    return rows


@pytest.mark.parametrize(("history", "load"), [*zip(HISTORIES * 2, LIFETIMES_MS, strict=False)])
def test_expiry_reads_each_row_once(history, load):
    assert cost(expiring, history, load) <= 1.1 * even_cost(expiring, load) + RANGES


@pytest.mark.parametrize("load", ["mass", "in key order"])
@pytest.mark.parametrize("room", [0, 4000])
def test_everything_expires_although_the_keys_do_not_fit_into_memory(monkeypatch, load, room):
    def hand_out(due, *arguments):
        stopped = real(due, *arguments)
        held.append(due._bytes)
        return stopped

    real, held = due_items.DueItems._hand_out, []
    monkeypatch.setattr(due_items.DueItems, "_hand_out", hand_out)
    monkeypatch.setattr(due_items, "AHEAD_BYTES", room)
    cost(expiring, "ascending", load)
    turns = expiry.FIRST_TURNS + expiry.LATER_TURNS
    assert max(held) <= room + (10 * turns + 1) * (due_items.KEY_BYTES + 4)


@pytest.mark.parametrize("trouble", ["slow", "stuck", "failing"])
@simulated
async def test_a_backlog_does_not_delay_a_range_that_shares_its_index(fleet, monkeypatch, trouble):
    async def troubled(group, now, keys):
        if keys and keys[0] < BOUNDARIES[0] and trouble:
            await trio.sleep({"slow": 0.5, "stuck": 8, "failing": 0}[trouble])
            if trouble != "slow":
                raise MultiraftError("injected")
        await sweep(group, now, keys)

    monkeypatch.setattr(expiry, "SWEEP_KEYS", 1)
    db = await start(fleet, "descending")
    sweep = db._local.sender.replicas.sweep
    monkeypatch.setattr(db._local.sender.replicas, "sweep", troubled)
    await db.batch([*((lease, key, b"", 1000) for key in KEYS[:40]), (lease, KEYS[-1], b"", 1001)])
    await db.call(lease, KEYS[-2], b"", 3000)
    await trio.sleep(5)
    assert [await db.get(key, stale=True) for key in KEYS[-2:]] == [None, None]
    assert await db.count() > 20
    trouble = None
    await trio.sleep(10)
    assert await db.count() == 0


@simulated
async def test_everything_expires_while_its_ranges_split_and_merge(fleet, monkeypatch):
    async def slowly(*arguments):
        await trio.sleep(0.2)
        await sweep(*arguments)

    monkeypatch.setattr(expiry, "SWEEP_KEYS", 5)
    db, random = await start(fleet, "ascending"), Random(2)
    sweep = db._local.sender.replicas.sweep
    monkeypatch.setattr(db._local.sender.replicas, "sweep", slowly)
    await db.batch([(lease, key, b"", random.randrange(1, 3000)) for key in KEYS])
    for key in random.sample(BOUNDARIES, 8):
        await trio.sleep(0.7)
        await reshape(db.cluster.merge, key)
        await reshape(db.cluster.split, key + b"!")
    await trio.sleep(20)
    assert await db.count() == 0


async def scanning(fleet, patch, history, optimistic, is_due):
    async def fill(db):
        await db.put_many(dict.fromkeys(KEYS[:10], b"paid"))
        await db.batch([(lease, key, b"", 60_000 if is_due else DAY_MS) for key in KEYS[100:]])

    async def stuck(*_):
        await trio.sleep_forever()

    async def count_orders(tx):
        tx.put(b"total", b"%d" % len(await tx.scan(KEYS[0], KEYS[10])))

    patch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", optimistic)
    patch.setattr(expiry, "SWEEP_KEYS", 1)
    db = await start(fleet, history, fill)
    patch.setattr(db._local.sender.replicas, "sweep", stuck)
    await trio.sleep(60 * is_due)
    await db.call(lease, KEYS[20], b"", DAY_MS * 2)
    read = count_rows(patch)
    await db.transact(count_orders)
    assert await db.get(b"total") == b"10"
    return read["x"] + read["k"]


@pytest.mark.parametrize(("optimistic", "is_due"), [(3, False), (0, False), (0, True)])
def test_a_transaction_does_not_read_the_sessions_of_other_ranges(optimistic, is_due):
    assert cost(scanning, "descending", optimistic, is_due) <= even_cost(scanning, optimistic, is_due) + 80


# --- listing --------------------------------------------------------------------------------------


async def listing(fleet, patch, history):
    db = await start(fleet, history, lambda db: db.put_many(dict.fromkeys(KEYS, b"")))
    read = count_rows(patch)
    cursor, found = await db.list_keys(0, 100)
    while cursor:
        cursor, more = await db.list_keys(cursor, 100)
        found += more
    assert sorted(found) == KEYS
    return read["h"]


def test_a_listing_does_not_read_all_keys_for_each_range():
    """Requests that come while a pass is running share the next one."""
    assert cost(listing, "random") <= 3 * even_cost(listing)


# --- the history of feeds -------------------------------------------------------------------------


async def read_feed(db, cursor):
    pages = [page async for page in db.changes(after=cursor, follow=False)]
    return [(each.key, each.value) for page in pages for each in page.changes], pages[-1].cursor


async def start_feed(db, seconds=7 * 86_400):
    await db.retain_changes(b"", None, seconds)
    return (await read_feed(db, None))[1]


async def catching_up(fleet, patch, history):
    async def fill(db):
        cursors.append(await start_feed(db))
        await db.put_many(dict.fromkeys(KEYS, b"v"))

    cursors = []
    db = await start(fleet, history, fill)
    read = count_rows(patch)
    assert sorted((await read_feed(db, *cursors))[0]) == [(key, b"v") for key in KEYS]
    return read["z"]


@pytest.mark.parametrize("history", HISTORIES)
def test_a_feed_reads_only_the_changes_of_each_range(history):
    assert cost(catching_up, history) == even_cost(catching_up) == ITEMS


@pytest.mark.parametrize("order", [1, -1])
@simulated
async def test_a_range_inherits_no_segment_without_its_changes(fleet, order):
    (host,) = await fleet.start(1)
    db, keys = host.server, KEYS[:30][::order]
    cursor = await start_feed(db)
    for key in keys:
        await db.put(key, b"paid")
        await reshape(db.cluster.split, key + b"!" * (order > 0))
    await trio.sleep(3)
    assert sorted(len(each.segments) for each in histories(db)) == [0] + [1] * len(keys)
    assert sorted((await read_feed(db, cursor))[0]) == [(key, b"paid") for key in KEYS[:30]]


@pytest.mark.parametrize("small_bytes", [repacking.SMALL_BYTES, 2000])
@simulated
async def test_segments_follow_the_changes_through_random_splits_and_merges(fleet, monkeypatch, small_bytes):
    monkeypatch.setattr(repacking, "SMALL_BYTES", small_bytes)
    monkeypatch.setattr(repacking, "STEP_ROWS", 20)
    (host,) = await fleet.start(1)
    db, random, written = host.server, Random(3), []
    cursor = await start_feed(db)
    for cycle in range(40):
        written += [(key, b"%d" % cycle) for key in random.sample(KEYS[::10], 5)]
        await db.put_many(dict(written[-5:]))
        await split_and_merge(db, random.choice(KEYS) + b"!")
        await trio.sleep(random.random() / 3)
    await trio.sleep(3)
    (history,) = histories(db)
    assert len(history.segments) <= 1 + 2 * (len(written) * 80 // small_bytes)
    found, _ = await read_feed(db, cursor)
    assert sorted(found, key=lambda each: each[0]) == sorted(written, key=lambda each: each[0])


@simulated
async def test_a_split_rewrites_no_large_segment_and_reads_little_of_it(fleet, monkeypatch):
    monkeypatch.setattr(repacking, "SMALL_BYTES", 1000)
    monkeypatch.setattr(repacking, "STEP_ROWS", 10)
    (host,) = await fleet.start(1, functions=FUNCTIONS)
    db = host.server
    await start_feed(db)
    await db.batch([(lease, key, b"", DAY_MS) for key in Random(4).sample(KEYS, ITEMS)])
    (space,), read = [each.space for each in histories(db)[0].segments], count_rows(monkeypatch)
    await reshape(db.cluster.split, KEYS[ITEMS // 2])
    await trio.sleep(5)
    assert [each.space for history in histories(db) for each in history.segments] == [space] * 2
    assert read["z"] <= ITEMS // 8


@simulated
async def test_later_splits_do_not_read_a_long_segment_again(fleet, monkeypatch):
    monkeypatch.setattr(repacking, "SMALL_BYTES", 1000)
    monkeypatch.setattr(repacking, "STEP_ROWS", 10)
    (host,) = await fleet.start(1)
    db, read = host.server, count_rows(monkeypatch)
    await start_feed(db)
    for at in range(0, ITEMS, 50):
        await db.put_many(dict.fromkeys(KEYS[at : at + 50], b""))
        await reshape(db.cluster.split, KEYS[at + 25])
        await trio.sleep(2)
    assert read["z"] <= 4 * ITEMS
    assert max(len(each.segments) for each in histories(db)) <= 2


@simulated
async def test_frequent_splits_keep_no_change_beyond_its_time(fleet):
    (host,) = await fleet.start(1)
    db = host.server
    await start_feed(db, 60)
    await db.put_many(dict.fromkeys(KEYS[:10], b"old"))
    for _ in range(14):
        assert [*histories(db)[0].read(KEYS[0], KEYS[1], 0)] or fleet.world.now > 60
        await db.put(KEYS[20], b"new")
        await split_and_merge(db, KEYS[5])
        await trio.sleep(7)
    assert {key for _, key, change in histories(db)[0].read(b"", None, 0) if change} == {KEYS[20]}


@simulated
async def test_nothing_is_repacked_until_a_peer_has_accepted_the_host(fleet, monkeypatch):
    (host,) = await fleet.start(1)
    db = host.server
    await start_feed(db)
    with monkeypatch.context() as patch:
        patch.setattr(Upgraded, "is_accepted", lambda _: False)
        await db.put(KEYS[0], b"")
        await split_and_merge(db, KEYS[5])
        await trio.sleep(5)
        assert len(histories(db)[0].segments) == 2
    await trio.sleep(2)
    assert len(histories(db)[0].segments) == 1
