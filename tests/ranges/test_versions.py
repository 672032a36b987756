"""A watch never passes for a value that its caller has not seen. On real hosts."""

import shutil

import pytest
import trio

from multiraft.engine.groups.host_state import as_keeper
from multiraft.engine.groups.later import Later
from multiraft.ranges import Abort, Compacted, Seen, WatchConflict, function, open_database
from tests.ranges import hosts
from tests.ranges.hosts import add, config, listed, push, reshape

pytestmark = pytest.mark.slow


@function("look", read_only=True)
def look(item):
    return item.value, item.version or -1 - item.mark


@function("swap")
def swap(item, version, value):
    if item.version != version:
        raise Abort
    item.value = value


FUNCTIONS = [*hosts.FUNCTIONS, look, swap]


@pytest.mark.parametrize(("before", "after"), [([b"1"], [b"2"]), ([], [b"1", None])])
async def test_a_watch_from_a_batch_notices_writes_that_were_sent_with_it(tmp_path, before, after):
    async with open_database(config(tmp_path), FUNCTIONS) as db:
        pipeline = db.pipeline()
        for value in before:
            pipeline.put(b"k", value, Later())
        pipeline.batch([(look, b"k"), (add, b"visits", 1)], read := Later())
        for value in after:
            pipeline.put(b"k", value, written := Later())
        await written
        (value, found), visits = await read
        assert (value, visits) == (before[0] if before else None, 1)
        with pytest.raises(WatchConflict):
            await db.batch([(add, b"k", 1)], watch=[Seen.of(b"k", found)])
        with pytest.raises(Abort):
            await db.call(swap, b"k", found, b"lost")
        (_, found), _ = await db.batch([(look, b"k"), (add, b"visits", 1)])
        await db.batch([(add, b"k", 1)], watch=[Seen.of(b"k", found)])


async def write_and_watch(db, lost):
    """Check that no watch of a lost state passes, whatever is written now, and add to them."""
    watches = [await db.watch(b"missing")]
    for _ in range(4):
        await db.call(add, b"k", 1)
        watches.append(await db.watch(b"k"))
    for seen in lost:
        assert seen.version < watches[1].version
        with pytest.raises(WatchConflict):
            await db.batch([(add, b"k", 1)], watch=[seen])
    await db.batch([(add, b"k", 1)], watch=[watches[0], watches[-1]])
    lost += watches


async def test_no_restore_reuses_a_version(tmp_path):
    lost = []
    async with open_database(config(tmp_path / "original"), FUNCTIONS) as db:
        await db.call(push, b"list", b"x")
        await db.put(b"kept", b"")
        kept = await db.watch(b"kept")
        await db.backup(tmp_path / "0")
        await write_and_watch(db, lost)
    for number, backup in enumerate("001", 1):
        restored = config(tmp_path / f"restored-{number}", restore=str(tmp_path / backup))
        async with open_database(restored, FUNCTIONS) as db:
            await db.backup(tmp_path / str(number))
            await write_and_watch(db, lost)
            await db.retain_changes(b"list", b"m", 60)
            cursor = [page async for page in db.changes(b"list", b"m", follow=False)][-1].cursor
            await reshape(db.cluster.split, b"l")
            await db.batch([(push, b"list", b"y"), (push, b"list2", b"z")], watch=[kept])
    joining = config(tmp_path / "joining", join=[restored.host.listen])
    async with open_database(restored, FUNCTIONS), open_database(joining, FUNCTIONS) as db:
        assert await db.batch([(listed, b"list"), (listed, b"list2")]) == [[b"x", b"y"], [b"z"]]
        pages = [page async for page in db.changes(b"list", b"m", after=cursor, follow=False)]
        assert [change.key for page in pages for change in page.changes] == [b"list", b"list2"]
        await write_and_watch(db, lost[:-5])


async def test_a_forced_recovery_reuses_no_version(tmp_path):
    lost, host = [], config(tmp_path / "data")
    async with open_database(host, FUNCTIONS) as db:
        await db.retain_changes(b"", None, 60)
    await trio.to_thread.run_sync(shutil.copytree, tmp_path / "data", tmp_path / "behind")
    async with open_database(host, FUNCTIONS) as db:
        await write_and_watch(db, lost)
        cursor = [page async for page in db.changes(follow=False)][-1].cursor
    (tmp_path / "data").rename(tmp_path / "lost")
    (tmp_path / "behind").rename(tmp_path / "data")
    async with open_database(host, FUNCTIONS) as db:
        with as_keeper():  # the group has not lost its quorum
            await db.cluster.host.force_new_group(1)
        await write_and_watch(db, lost)
        with pytest.raises(Compacted):
            await anext(db.changes(after=cursor))
