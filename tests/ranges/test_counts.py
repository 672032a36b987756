"""The number of items is kept, not scanned for."""

import random

import pytest
import trio

from multiraft.ranges import Abort
from multiraft.ranges.reads import listing
from multiraft.ranges.state import rocks
from multiraft.ranges.state.rows import applied_row
from tests.ranges.hosts import add, one_host, push, reshape, until

pytestmark = pytest.mark.slow


def all_counted(db):
    machines = (group.machine for group in db.cluster.host.groups.values())
    return all(each.keys.counted for each in machines if hasattr(each, "keys"))


async def test_the_count_follows_writes_splits_and_merges(tmp_path):
    source, present = random.Random(1), set()

    async def change(mixed):
        for key in (b"%d" % source.randrange(30) for _ in range(40)):
            if source.random() < 0.4:
                await db.delete(key)
                present.discard(key)
            else:
                await (db.call(push, key, b"") if mixed and source.random() < 0.5 else db.put(key, b"1"))
                present.add(key)
            assert await db.count() == len(present)

    async with one_host(tmp_path, [b"2"]) as db:
        await change(False)
        for step, key in [(db.cluster.split, b"15"), (db.cluster.merge, b"2")]:
            await reshape(step, key)
            await change(True)
        with pytest.raises(Abort):
            await db.batch([(add, b"new", 1), (add, b"other", -1)])
        assert await db.count() == len(present)
        await db.clear()
        present.clear()
        await change(True)


async def test_writes_during_a_recount_are_not_lost(tmp_path, monkeypatch):
    count = rocks.Database._count

    def interrupted(*arguments):
        trio.from_thread.run(db.batch, [(add, b"b", 1), (add, b"y", 1)])
        yield from count(*arguments)

    async with one_host(tmp_path, []) as db:
        await db.batch([(add, b"a", 1), (add, b"z", 1)])
        monkeypatch.setattr(rocks.Database, "_count", interrupted)
        await reshape(db.cluster.split, b"m")
        await until(lambda: all_counted(db))
        assert await db.count() == 4


async def test_rows_of_an_earlier_release_are_counted_once(tmp_path, monkeypatch):
    async with one_host(tmp_path, []) as db:
        await db.batch([(add, b"%d" % n, 1) for n in range(200)])
    rows = rocks.Database(str(tmp_path / "ranges"), cache_bytes=0)
    rows.write({applied_row(1): rows.get(applied_row(1))[:17]})
    rows.close()
    async with one_host(tmp_path) as db:
        await until(lambda: all_counted(db))
    monkeypatch.delattr(rocks.Database, "count")
    async with one_host(tmp_path) as db:
        assert await db.count() == 200


async def test_listing_a_small_range_reads_a_bounded_part_of_its_neighbours(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "FOREIGN_LEAST", 20)
    monkeypatch.setattr(listing, "NAMES_LEAST", 10)
    keys = sorted([b"z", *(b"%d" % n for n in range(200))])
    async with one_host(tmp_path, []) as db:
        await db.batch([(add, key, 1) for key in keys])
        await reshape(db.cluster.split, b"m")
        cursor, found = await db.list_keys(0, 1)
        while cursor:
            cursor, more = await db.list_keys(cursor, 1)
            found += more
        assert sorted(found) == keys
        small = db.cluster.host.group(db.cluster.router.find(b"z").id).machine.keys
        assert listing._names(small, 0, 0, 10, None)[0] < listing.SUMS / 4
