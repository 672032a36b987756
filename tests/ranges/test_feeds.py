"""Change feeds on real hosts."""

import random
import zlib
from itertools import groupby

import cbor2
import pytest
import trio

from multiraft import HostClosed
from multiraft.ranges import Abort, Change, Compacted, function, open_database
from multiraft.ranges.feeds import pages, reader
from multiraft.ranges.reads import long_polls
from multiraft.ranges.state.rows import CHANGES
from multiraft.ranges.upkeep import housekeeping
from multiraft.span_map import SpanMap
from tests.ranges.hosts import FUNCTIONS, add, config, lease, one_host, push, reshape, two_hosts, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(housekeeping, "INTERVAL_S", 0.05)
    monkeypatch.setattr(long_polls, "CHECK_S", 0.05)


async def drain(db, after=None, start=b"", end=None):
    changes = []
    async for page in db.changes(start, end, after=after, follow=False):
        changes += page.changes
    return sorted(changes, key=lambda each: each.key), page.cursor


async def start(db, seconds=600):
    await db.retain_changes(b"", None, seconds)
    return (await drain(db))[1]


async def next_changes(feed):
    with trio.fail_after(60):
        while not (page := await anext(feed)).changes:
            pass
    return page.changes


def stored_changes(db):
    rows = db._local.housekeeping._machines.state.database.iterate(b"", b"\xff")
    return sum(row[8:9] == CHANGES for row, _ in rows)


async def test_a_feed_has_the_present_items_and_then_every_kind_of_write(tmp_path):
    async with one_host(tmp_path) as db:
        await db.call(push, b"list", b"x")
        await db.retain_changes(b"", None, 600)
        await db.put(b"a", b"1")
        changes, cursor = await drain(db)
        assert changes == [Change(b"a", b"1"), Change(b"list", b"", fields={bytes(4): b"x"})]
        await db.call(push, b"list", b"y")
        await db.put(b"list", b"plain")
        await db.delete(b"list")
        await db.delete(b"missing")
        with pytest.raises(Abort):
            await db.batch([(add, b"a", -5), (add, b"z", 5)])
        for _ in range(2):
            await db.batch([(add, b"a", -1), (add, b"z", 1)], idempotency_key=b"once")
        changes, last = await drain(db, cursor)
        assert changes == [
            Change(b"a", b"0", replaced=False),
            Change(b"list", b"", fields={b"\0\0\0\1": b"y"}, replaced=False),
            Change(b"list", b"plain"),
            Change(b"list", None),
            Change(b"z", b"1"),
        ]
        assert (await drain(db, cursor, b"b", b"m"))[0] == changes[1:4]
        feed, changes = db.changes(b"", None, after=last), []
        await db.call(lease, b"brief", b"v", 50)
        while len(changes) < 2:
            changes += await next_changes(feed)
        assert [(c.value, c.tag, c.expires_ms > 0) for c in changes] == [(b"v", 7, True), (None, 0, False)]


async def test_a_feed_that_ends_waits_for_the_intents_of_acknowledged_transactions(tmp_path, monkeypatch):
    async with one_host(tmp_path) as db:
        cursor, resolve = await start(db), db._local.sender.proposer.resolve

        async def late(*arguments):
            await trio.sleep(0.2)
            await resolve(*arguments)

        monkeypatch.setattr(db._local.sender.proposer, "resolve", late)
        await db.batch([(add, b"a", 1), (add, b"z", 1)])
        assert (await drain(db, cursor))[0] == [Change(b"a", b"1"), Change(b"z", b"1")]


@pytest.mark.full
async def test_each_change_comes_once_through_splits_merges_moves_and_cancellation(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_BYTES", 500)
    keys, rng = [b"a", b"d", b"h", b"z"], random.Random(1)
    async with two_hosts(tmp_path) as (a, b):
        cursor, live, count = await start(b), [], 0

        async def follow():
            feed = b.changes(b"", None, after=cursor)
            while True:
                with trio.move_on_after(rng.choice([0.0005, 0.002, 1])):
                    live.extend((await anext(feed)).changes)

        async def move(key):
            group = a.cluster.router.find(key).id
            await a.cluster.move(group, [b.cluster.host.address])
            await until(lambda: group not in a.cluster.host.groups)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            split, merge = a.cluster.split, a.cluster.merge
            for step in [(split, b"c"), (merge, b"g"), (split, b"e"), (move, b"d"), (move, b"a"), None]:
                for _ in range(5):
                    count, *_ = await a.batch([(add, key, 1) for key in keys])
                if step:
                    await reshape(*step)
            expected = [Change(key, b"%d" % (n + 1), replaced=not n) for key in keys for n in range(count)]
            assert (await drain(a, cursor))[0] == expected
            await until(lambda: len(live) >= len(expected))
            assert sorted(live, key=lambda each: each.key) == expected
            nursery.cancel_scope.cancel()
        await a.retain_changes(b"", None, 0)
        await until(lambda: not stored_changes(a) and not stored_changes(b))


async def test_shared_history_survives_a_restart_and_the_other_range_dropping_it(tmp_path):
    settings = config(tmp_path)
    async with open_database(settings) as db:
        cursor = await start(db)
        await db.put(b"a", b"1")
        await db.put(b"z", b"1")
        await reshape(db.cluster.split, b"m")
        await db.put(b"a", b"2")
        await db.put(b"z", b"2")
    async with open_database(settings) as db:
        await db.retain_changes(b"", None, 600)
        await db.retain_changes(b"", b"m", 0)
        await until(lambda: stored_changes(db) <= 3)
        assert (await drain(db, cursor, b"m"))[0] == [Change(b"z", b"1"), Change(b"z", b"2")]


@function("edit")
def edit(item, changes):
    for name, value in changes.items():
        item.fields.delete(name) if value is None else item.fields.put(name, value)
    return dict(item.fields.scan())


async def test_a_scan_of_large_items_resumes_at_any_page_while_they_change(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_BYTES", 1000)
    rng, names = random.Random(2), [b"%03d" % n for n in range(100)]
    async with open_database(config(tmp_path), [edit]) as db:
        state = {key: await db.call(edit, key, dict.fromkeys(names, b"0")) for key in (b"a", b"b", b"c")}
        await db.retain_changes(b"", None, 600)
        copy, cursor = {}, None
        for step in range(60):
            key = b"a" if step == 5 else rng.choice([*state])
            if step == 5:
                await db.delete(key)
            state[key] = await db.call(edit, key, {rng.choice(names): None, rng.choice(names): b"%d" % step})
            page = await anext(db.changes(b"", None, after=cursor))
            cursor = page.cursor
            assert len(cursor) < 150
            for change in page.changes:
                assert len(change.fields) < 10
                fields = ({} if change.replaced else copy[change.key]) | change.fields
                copy[change.key] = {name: value for name, value in fields.items() if value is not None}
        assert copy == state


async def test_trimming_frees_the_rows_and_stops_only_readers_that_missed_something(tmp_path):
    async with one_host(tmp_path) as db:
        old = await start(db)
        for key in (b"a", b"b", b"h"):
            await db.put(key, b"1")
        _, current = await drain(db, old)
        await db.retain_changes(b"g", None, 0.05)
        await until(lambda: stored_changes(db) == 2)
        await reshape(db.cluster.merge, b"g")
        with pytest.raises(Compacted, match="trimmed"):
            await drain(db, old)
        assert len((await drain(db, old, b"", b"g"))[0]) == 2
        assert (await drain(db, current))[0] == []


async def test_a_reader_of_quiet_keys_gets_new_cursors_and_is_not_woken_by_others(tmp_path, monkeypatch):
    monkeypatch.setattr(reader, "PROGRESS_S", 0)
    monkeypatch.setattr(long_polls, "POLL_S", 0.05)
    async with one_host(tmp_path) as db:
        await db.retain_changes(b"", None, 600)
        feed = db.changes(b"a", b"b")
        first = await anext(feed)
        await db.put(b"c", b"1")
        with monkeypatch.context() as patch, trio.fail_after(60):
            patch.delattr(pages.PageReader, "read")
            second = await anext(feed)
        await db.retain_changes(b"", None, 0.01)
        await until(lambda: not stored_changes(db))
        assert second.changes == (await drain(db, second.cursor, b"a", b"b"))[0] == []
        with pytest.raises(Compacted):
            await drain(db, first.cursor, b"a", b"b")


async def test_a_gap_is_never_silent(tmp_path):
    async with one_host(tmp_path / "a") as db, one_host(tmp_path / "b") as other:
        cursor = await start(db)
        with pytest.raises(Compacted, match="another cluster"):
            await drain(db, await start(other))
        await db.retain_changes(b"b", b"c", 0)
        await db.put(b"b", b"missed")
        assert not stored_changes(db)
        await db.retain_changes(b"", None, 600)
        with pytest.raises(Compacted, match="turned off"):
            await drain(db, cursor)
        feed = db.changes(b"", None)
        assert await next_changes(feed) == [Change(b"b", b"missed")]
        await db.clear()
        with pytest.raises(Compacted, match="cleared"):
            await next_changes(feed)
        assert (await drain(db))[0] == []


async def test_bad_arguments_are_named_and_closing_ends_a_reader(tmp_path):
    async def read(feed):
        with pytest.raises(HostClosed):
            await next_changes(feed)

    async with trio.open_nursery() as nursery, open_database(config(tmp_path), FUNCTIONS) as db:
        await db.retain_changes(b"a", b"c", 600)
        _, cursor = await drain(db, None, b"a", b"c")
        nursery.start_soon(read, db.changes(b"a", b"c", after=cursor))
        with pytest.raises(ValueError, match="b'c' are not retained"):
            await drain(db, None, b"a", b"d")
        with pytest.raises(ValueError, match="covers only"):
            await drain(db, cursor)
        forged = [7, [0, []], [0, [[b"a", 5, None]]], [0, [[b"a", None, [b"", -1]]]], [0, [[b"a", None, 1]]]]
        for bad in [
            b"",
            cursor[:-1],
            cursor + b"x",
            *(b"\1" + zlib.compress(cbor2.dumps(f)) for f in forged),
        ]:
            with pytest.raises(ValueError, match="not a cursor"):
                await drain(db, bad, b"a", b"c")
        for bad in (-1, float("nan"), float("inf"), "1", None):
            with pytest.raises((ValueError, TypeError), match="seconds"):
                await db.retain_changes(b"", None, bad)
        with pytest.raises(ValueError, match="empty"):
            await db.retain_changes(b"b", b"a", 1)


def test_a_span_map_agrees_with_a_dict_and_joins_equal_neighbours():
    rng, keys = random.Random(3), [b"", *(bytes([n]) for n in range(8))]
    spans, model = SpanMap(0), dict.fromkeys(keys, 0)
    for _ in range(2000):
        first, last, value = rng.choice(keys), rng.choice([*keys, None]), rng.randrange(3)
        if last is None or first < last:
            assert spans.is_all(first, last, value) == (spans.pieces(first, last) == [(first, last, value)])
        spans.set(first, last, value)
        model |= {key: value for key in keys if first <= key and (last is None or key < last)}
        assert {key: spans.get(key) for key in keys} == model
        assert [each[2] for each in spans.pieces()] == [value for value, _ in groupby(model.values())]
