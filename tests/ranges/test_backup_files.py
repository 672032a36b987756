"""The files of a backup: when they are durable, which bases they accept, and what is loaded from them."""

import os
import shutil
from itertools import count, product

import pytest

from multiraft import ConfigError
from multiraft.backup import MANIFEST, read_manifest
from multiraft.engine.host.saved import RangeFile
from multiraft.ranges import BackupFailed
from multiraft.ranges.backup import items
from multiraft.ranges.backup.chain import Chain
from multiraft.ranges.backup.restore import stage
from multiraft.ranges.model.functions import STANDARD
from multiraft.ranges.model.item import INCOMPLETE
from multiraft.ranges.model.standard import LOAD_PART
from multiraft.runtime import system
from tests.ranges.hosts import lease, push
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.ranges.test_backup_faults import ALL, DAY_MS, edit, restore, whole
from tests.sim.database_backups import restored

pytestmark = pytest.mark.slow

KEYS = [b"a", b"a\0", b"h", b"new", b"z"]


async def filled(fleet):
    db = (await fleet.start(1, [b"g"], functions=ALL))[0].server
    for key in (b"a", b"a\0", b"h"):
        await db.call(push, key, key, b"2", b"3", b"4", b"5")
    await db.call(lease, b"z", b"leased", DAY_MS)
    return db


async def contents(db):
    """Without versions."""
    return {key: (item[:3], item[4:]) for key in KEYS if (item := await db.query(whole, key))[0] is not None}


@pytest.mark.parametrize("kind", ["full", "increment", "merged"])
@simulated
async def test_a_manifest_appears_after_all_files_are_durable_and_is_durable_on_return(fleet, tmp_path, kind):
    def state(path):
        return {each.name for each in path.iterdir()} if path.is_dir() else path.stat().st_size

    def check():
        assert all(durable.get(each.stat().st_ino) == state(each) for each in folder.iterdir())
        assert state(folder) - {MANIFEST} <= durable[folder.stat().st_ino]

    def sync(descriptor):
        if (folder / MANIFEST).exists():
            check()
        for path in (tmp_path, folder, *folder.iterdir()):
            if os.path.samestat(path.stat(), os.fstat(descriptor)):
                durable[path.stat().st_ino] = state(path)

    db, folder, durable = await filled(fleet), tmp_path / "saved", {}
    await db.backup(tmp_path / "base")
    folder.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(system, "sync_all", sync)
        patch.setattr(system, "sync_data", sync)
        if kind == "merged":
            Chain(tmp_path / "base").write_full(folder)
        else:
            await db.backup(folder, base=tmp_path / "base" if kind == "increment" else None)
    check()
    assert MANIFEST in durable[folder.stat().st_ino]
    assert folder.name in durable[tmp_path.stat().st_ino]


LOST = {
    "created": lambda db: db.put(b"new", b"lost"),
    "changed": lambda db: db.put(b"z", b"lost"),
    "deleted": lambda db: db.delete(b"z"),
    "field added": lambda db: db.call(edit, b"h", b"\xff", b"lost"),
    "field changed": lambda db: db.call(edit, b"h", bytes(4), b"lost"),
    "field deleted": lambda db: db.call(edit, b"h", bytes(4), None),
}


@pytest.mark.parametrize("lost", LOST)
@simulated
async def test_an_increment_after_a_restore_has_no_lost_write_of_its_base(fleet, tmp_path, lost):
    db = await filled(fleet)
    await db.backup(tmp_path / "early")
    await LOST[lost](db)
    await db.backup(tmp_path / "late", base=tmp_path / "early")
    _, copy = await restore(fleet, tmp_path / "early")
    await copy.put(b"a", b"since")
    for base in ("early", "late"):
        result = await outcome_of(copy.backup(folder := tmp_path / f"on {base}", base=tmp_path / base))
        if base == "late" and lost != "created":
            assert isinstance(result, BackupFailed)
            assert read_manifest(folder) is None
        else:
            assert await contents((await restore(fleet, folder))[1]) == await contents(copy)


@simulated
async def test_a_restore_that_is_interrupted_again_and_again_stages_the_whole_chain(fleet, tmp_path):
    def finish(file):
        if next(calls) == fails_at:
            raise OSError("injected")
        return real(file)

    db, real, data = await filled(fleet), RangeFile.finish, tmp_path / "data"
    for number in range(3):
        await db.put(b"new", b"%d" % number)
        await db.backup(tmp_path / str(number), base=tmp_path / str(number - 1) if number else None)
    for fails_at in (1, 0, 1):  # noqa: B007 - `finish` reads it
        calls = count()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RangeFile, "finish", finish)
            with pytest.raises(ConfigError, match="injected"):
                stage(str(tmp_path / "2"), str(data))
        (data / "host.json").touch()
        for other in (None, str(tmp_path / "0"), str(tmp_path / "1")):
            with pytest.raises(ConfigError, match=r"interrupted|another backup"):
                stage(other, str(data))
    staged = shutil.copytree(stage(str(tmp_path / "2"), str(data)), tmp_path / "staged")
    assert restored(tmp_path / staged) == {key: value async for key, value in db.scan()}


@pytest.mark.parametrize("part_fields", [1, 2, 5])
@simulated
async def test_a_live_restore_can_be_repeated_and_overwrites_only_if_told(fleet, tmp_path, part_fields):
    def parts(start, end, *, overwrite, skipped=None):
        saved = items.SavedItems(Chain(tmp_path), start, end)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(items, "PART_FIELDS", part_fields)
            calls, own = [], INCOMPLETE | next(loads) << 32
            for key, head in saved.heads():
                for at, part in enumerate(() if key == skipped else saved.parts(key, head)):
                    marks = own if at else overwrite, 0 if part.is_last else own
                    calls.append((key, (*marks, head.value, head.tag, head.expires, part.fields)))
            return calls

    async def load(calls):
        for key, arguments in calls:
            await db.call(STANDARD[LOAD_PART], key, *arguments)

    db, loads = await filled(fleet), count(1)
    await db.backup(tmp_path)
    before = await contents(db)
    for skipped in (None, b"a", b"a\0"):  # as expired items are
        await db.clear()
        await load(parts(b"", None, overwrite=False, skipped=skipped))
        assert await contents(db) == {key: item for key, item in before.items() if key != skipped}
    span = b"a\0", b"h"
    for overwrite, at in product((False, True), range(len(parts(*span, overwrite=False)))):
        await db.clear()
        await load(parts(*span, overwrite=overwrite)[:at])
        await load(parts(*span, overwrite=False))
        assert await contents(db) == {b"a\0": before[b"a\0"]}
        await db.clear()
        calls = parts(*span, overwrite=overwrite)
        await load(calls[:at])
        await db.put(b"a\0", b"of a client")
        await db.call(edit, b"a\0", b"name", b"of a client")
        written = await contents(db)
        await load(calls[at:])
        assert await contents(db) == ({b"a\0": before[b"a\0"]} if overwrite and not at else written)
