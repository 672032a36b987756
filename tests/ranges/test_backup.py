"""Backups of real hosts, and the databases that are restored from them."""

import random
import shutil
from pathlib import Path

import cbor2
import pytest
import trio

from multiraft import ConfigError
from multiraft.ranges import BackupFailed, Conflict, function, open_database
from multiraft.ranges.backup import pages, pins
from multiraft.ranges.backup.copy import write_backup
from tests.ranges.hosts import FUNCTIONS, add, config, lease, one_host, push, reshape, two_hosts, until

pytestmark = pytest.mark.slow


@function("whole", read_only=True)
def whole(item):
    return [item.value, item.tag, item.expires_ms, item.version, [[*each] for each in item.fields.scan()]]


def opened(folder, **fields):
    return open_database(config(folder, **fields), [*FUNCTIONS, whole])


async def contents(db):
    found = {key: await db.call(whole, key) async for key, _ in db.scan()}
    assert sorted((await db.list_keys())[1]) == [*found]
    assert await db.count() == len(found)
    return found


def size(folder):
    return sum(file.stat().st_size for file in folder.iterdir())


@pytest.mark.full
async def test_a_chain_of_increments_restores_every_state(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_ROWS", 3)
    source, states = random.Random(1), []
    keys = [bytes([first]) + tail for first in b"\0afgmpz\xff" for tail in (b"", b"\0", b"\0\1", b"x")]
    async with opened(tmp_path / "a", boundaries=[b"g", b"p"]) as db:
        for number, (change, at) in enumerate(
            [("split", b"f"), ("merge", b"g"), ("split", b"m\0"), ("merge", b"f")]
        ):
            if number == 3:
                await db.clear()
            for step, key in enumerate(source.choices(keys, k=40)):
                match step % 5:
                    case 0:
                        await db.delete(key)
                    case 1:
                        await db.put(key, source.randbytes(5))
                    case 2:
                        await db.call(lease, key, b"leased", 10**9)
                    case _:
                        await db.call(push, key, b"1", b"2")
            await db.call(add, b"n%d" % number, 5, idempotency_key=b"once")
            await reshape(getattr(db.cluster, change), at)
            await db.backup(
                tmp_path / f"all/{number}", base=tmp_path / f"all/{number - 1}" if number else None
            )
            states.append(await contents(db))
    (tmp_path / "all").rename(tmp_path / "moved")
    for number, state in enumerate(states):
        async with opened(tmp_path / f"r{number}", restore=tmp_path / f"moved/{number}") as db:
            assert await db.call(add, b"n0", 5, idempotency_key=b"once") == 5
            assert await contents(db) == state
            for key, item in state.items():
                await db.put(key, b"new")
                assert (await db.watch(key)).version > item[3]
    shutil.rmtree(tmp_path / "moved")
    async with opened(tmp_path / "r3", restore=tmp_path / "moved/3") as db:
        assert await db.get(b"n3") == b"new"


@pytest.mark.full
async def test_backups_during_transfers_and_splits_have_the_total(tmp_path):
    accounts = [b"a", b"e", b"h", b"k", b"q", b"z"]

    async def transfer(db, source):
        while True:
            payer, payee = source.sample(accounts, 2)
            await db.batch([(add, payer, -1), (add, payee, 1)])

    async with two_hosts(tmp_path) as (a, b), trio.open_nursery() as nursery:
        await a.batch([(add, key, 10_000) for key in accounts])
        await a.cluster.move(3, [b.cluster.host.address])
        for seed, db in enumerate([a, b, a, b]):
            nursery.start_soon(transfer, db, random.Random(seed))
        for number, key in enumerate([b"c", b"j", b"x"]):
            await until(lambda seen=b.statistics().commits: b.statistics().commits > seen + 3)  # noqa: B008
            nursery.start_soon(reshape, a.cluster.split, key)
            await b.backup(tmp_path / f"{number}", base=tmp_path / "0" if number else None)
        nursery.cancel_scope.cancel()
    for number in range(3):
        async with opened(tmp_path / f"r{number}", restore=str(tmp_path / f"{number}")) as db:
            assert sum([int(value) async for _, value in db.scan()]) == 60_000


async def test_an_increment_is_small_and_restored_data_reaches_new_hosts(tmp_path):
    values = {b"%03d" % n: random.randbytes(10_000) for n in range(300)}
    async with one_host(tmp_path / "a") as db:
        for key, value in values.items():
            await db.put(key, value)
        await db.backup(tmp_path / "full")
        values[b"007"] = b"changed"
        await db.put(b"007", b"changed")
        await db.call(lease, b"soon", b"gone", 200)
        await db.backup(tmp_path / "more", base=tmp_path / "full")
    assert size(tmp_path / "more") < size(tmp_path / "full") / 100
    async with opened(tmp_path / "b", restore=tmp_path / "more") as b:
        await b.cluster.configure(copies=1, paused=True, ready_after_s=0)
        async with opened(tmp_path / "c", join=[b.cluster.host.address]) as c:
            await b.cluster.move(1, [c.cluster.host.address])
            with trio.fail_after(60):
                while await c.count() != len(values):  # noqa: ASYNC110 - the sweep needs the rebuilt index
                    await trio.sleep(0.05)
            assert {key: value async for key, value in c.scan()} == values


async def test_a_missing_or_damaged_file_is_named_before_anything_changes(tmp_path):
    async with one_host(tmp_path / "a") as db:
        await db.put(b"a", b"1")
        await db.backup(tmp_path / "all/full")
        await db.backup(tmp_path / "all/more", base=tmp_path / "all/full")
        await db.put(b"a", b"2")
        await db.backup(tmp_path / "other")

    async def refused(reason):
        with pytest.raises(ConfigError, match=reason):
            async with opened(tmp_path / "new", restore=tmp_path / "all/more"):
                pass
        assert not (tmp_path / "new").exists()

    files = sorted(tmp_path.glob("all/*/*"))
    assert len(files) == 8
    for file in files:
        data = file.read_bytes()
        for at in range(0, len(data), 29):
            file.write_bytes(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
            await refused(str(file))
        file.unlink()
        await refused(str(file))
        file.write_bytes(data)
    shutil.copy(tmp_path / "other/1.snap", tmp_path / "all/full")
    await refused("1.snap is damaged: it is not the file")
    shutil.copytree(tmp_path / "other", tmp_path / "all/full", dirs_exist_ok=True)
    await refused("full has another backup")


async def test_a_base_with_another_history_is_refused(tmp_path):
    async with one_host(tmp_path / "a") as a, one_host(tmp_path / "b") as b:
        for _ in range(5):
            await a.put(b"key", b"of a")
        await b.put(b"key", b"of b")
        await a.backup(tmp_path / "full")
        with pytest.raises(BackupFailed, match="Take a full backup"):
            await b.backup(tmp_path / "more", base=tmp_path / "full")
        with pytest.raises(ConfigError, match="already has a backup"):
            await b.backup(tmp_path / "full")
        with pytest.raises(ValueError, match="pause_s"):
            await b.backup(tmp_path / "more", pause_s=-1)


async def test_an_interrupted_backup_is_incomplete_and_can_be_repeated(tmp_path):
    def interrupt(done, total, _):
        if done == total:
            scope.cancel()

    async with one_host(tmp_path / "a") as db:
        with trio.CancelScope() as scope:
            await write_backup(db.serve_backup, tmp_path / "saved", progress=interrupt)
        with pytest.raises(ConfigError, match=r"manifest\.json is missing"):
            async with opened(tmp_path / "new", restore=tmp_path / "saved"):
                pass
        await reshape(db.cluster.merge, b"p")
        await db.put(b"z", b"1")
        await db.backup(tmp_path / "saved")
    async with opened(tmp_path / "new", restore=tmp_path / "saved") as db:
        assert await db.get(b"z") == b"1"


async def test_pins_outlast_writes_and_end_with_their_lease(tmp_path, monkeypatch):
    async def clearing(body):
        if cbor2.loads(body)[0] == "read":
            await db.clear()
        return await db.serve_backup(body)

    async def stalling(body):
        if cbor2.loads(body)[0] == "read":
            await trio.sleep(2 * pins.LEASE_S)
        return await db.serve_backup(body)

    async with one_host(tmp_path / "a") as db:
        await db.put(b"a", b"1")
        await write_backup(clearing, tmp_path / "saved")
        monkeypatch.setattr(pins, "LEASE_S", 0.1)
        with pytest.raises(BackupFailed, match="has given up"):
            await write_backup(stalling, tmp_path / "late")
    async with opened(tmp_path / "new", restore=tmp_path / "saved") as db:
        assert await db.get(b"a") == b"1"


async def test_a_backup_gives_up_after_three_pauses(tmp_path, monkeypatch):
    monkeypatch.setattr(pins, "has_intents", lambda _: True)
    async with one_host(tmp_path / "a") as db:
        with pytest.raises(Conflict, match="3 pauses"):
            await db.backup(tmp_path / "saved", pause_s=0.02)
        await db.put(b"a", b"1")


async def test_the_recorded_backup_restores(tmp_path):
    await trio.run_process(["tar", "-xf", Path(__file__).with_name("backup-1.tar.xz"), "-C", tmp_path])
    async with opened(tmp_path / "new", restore=tmp_path / "increment") as db:
        assert await db.call(add, b"counter", 5, idempotency_key=b"once") == 5
        found = {key: (item[0], item[1], len(item[4])) for key, item in (await contents(db)).items()}
        assert found == {b"counter": (b"5", 0, 0), b"list": (b"", 0, 3), b"session": (b"open", 7, 0)}
