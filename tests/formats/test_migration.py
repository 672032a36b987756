"""Migration from the first release under power cuts, full disks and damage."""

import errno
import itertools
import json
import os
import random
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import PurePath

import attrs
import cbor2
import pytest
from rocksdict import Options, Rdict

from multiraft import (
    ClusterMismatch,
    CorruptRecord,
    DataDirInUse,
    RecoveryMode,
    SnapshotInvalid,
    StorageFailed,
    StorageFull,
    open_host,
)
from multiraft.engine.host.upgrade.directory import upgrade_directory
from multiraft.engine.host.upgrade.records import convert_command
from multiraft.storage.files import OsFiles
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from tests.formats.record import ITEMS, machines
from tests.formats.test_releases import FIRST, check_library, extract, library_config, read_logs

pytestmark = pytest.mark.slow


class PowerCut(BaseException):
    """Passes the migration's error handling."""


@pytest.fixture
def old(tmp_path):
    extract(FIRST, tmp_path)
    return tmp_path


def migrate(files, folder, **fields):
    upgrade_directory(files, str(folder), library_config(folder, **fields))


def contents(files, folder):
    """Everything that a host would load, in a form that can be compared."""
    snapshots, found = SnapshotFiles(files, folder), {}
    for id_, (log, runs) in read_logs(files, folder).items():
        states = [(file.digest, list(snapshots.read(file))) for file in snapshots.files(id_)]
        found[id_] = log.meta, log.hard_state, log.point, [run.blob for run in runs], states
    for name in ("host.json", "departed.json"):
        with closing(files.open(f"{folder}/{name}")) as file:
            found[name] = file.read(0, file.size())
    if files.exists(f"{folder}/kv"):
        with closing(Rdict(f"{folder}/kv", Options(raw_mode=True))) as database:
            found["kv"] = list(database.items())
    return found, [name for name in files.list(folder) if not name.endswith(".tmp")]


def bytes_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def in_memory(folder):
    files = MemoryFiles()
    for source, data in bytes_in(folder).items():
        if "sqlite" not in source.name:  # SQLite needs real files
            path = f"/data/{source.relative_to(folder)}"
            files.make_folder(os.path.dirname(path))
            with closing(files.open(path, create=True)) as file:
                file.write(0, data)
                file.sync()
            for above in PurePath(path).parents:
                files.sync_folder(str(above))
    return files


def interrupted(files, step, error):
    files.fail_nth(step, error)
    try:
        migrate(files, "/data")
    except (PowerCut, StorageFailed):
        return True
    finally:
        files.fault = None
    return False


@pytest.mark.parametrize("name", ["library", "store/2"])
@pytest.mark.parametrize("error", [PowerCut(), OSError(errno.ENOSPC, "No space left")], ids=["cut", "full"])
def test_a_power_cut_at_any_file_operation_loses_nothing(old, name, error):
    original = in_memory(old / name)
    migrate(reference := original.copy(), "/data")
    wanted, rng = contents(reference, "/data"), random.Random(1)
    for step in itertools.count(1):
        stopped = interrupted(disk := original.copy(), step, error)
        for _ in range(3):
            files = disk.copy()
            files.crash(rng.randrange)
            migrate(files, "/data")
            assert contents(files, "/data") == wanted, step
        if not stopped:
            break
    assert step > 50


def test_a_power_cut_is_safe_after_a_process_died_with_an_unsynced_journal(old):
    disk, rng = in_memory(old / "library"), random.Random(1)
    migrate(reference := disk.copy(), "/data")
    disk.fault = lambda *_: PowerCut() if b"upgrade" in disk.read_file("/data/host.json") else None
    with pytest.raises(PowerCut):
        migrate(disk, "/data")
    for step in [*range(10, 35)] * 6:
        interrupted(files := disk.copy(), step, PowerCut())
        files.crash(rng.randrange)
        migrate(files, "/data")
        assert contents(files, "/data") == contents(reference, "/data"), step


class Stopping(OsFiles):
    """Real files of a process that ends at the n-th change to a directory."""

    def __init__(self, steps):
        self.steps = steps

    def __getattribute__(self, name):
        if name in ("rename", "remove", "sync_folder"):
            self.steps -= 1
            if self.steps < 0:
                raise PowerCut
        return super().__getattribute__(name)


def test_the_sqlite_conversion_resumes_from_any_step(old):
    results = []
    for step in itertools.count():
        folder, files = shutil.copytree(old / "store/2", old / str(step)), Stopping(step)
        with suppress(PowerCut):
            migrate(files, folder)
        migrate(OsFiles(), folder)
        results.append(contents(OsFiles(), str(folder)))
        if files.steps >= 0:
            break
    assert step > 10
    assert all(each == results[-1] for each in results)
    assert results[-1][1] == ["departed.json", "host.json", "kv", "lock", "snapshots", "wal"]


def test_copies_are_not_reused_because_the_old_release_may_have_run_again(old):
    folder = old / "store/0"
    with pytest.raises(PowerCut):
        migrate(Stopping(2), folder)
    assert (folder / "kv.upgrade").exists()
    with closing(sqlite3.connect(folder / "kv.sqlite3", isolation_level=None)) as database:
        database.execute("DELETE FROM kv WHERE key = ?", [b"a0-1"])
    migrate(OsFiles(), folder)
    keys = {row[-4:] for row, _ in contents(OsFiles(), str(folder))[0]["kv"]}
    assert keys & {b"a0-1", b"a0-2"} == {b"a0-2"}


def test_a_refused_migration_changes_nothing(old):
    class Full(OsFiles):
        def room(self, _):
            return 100_000, 1 << 30

    before = bytes_in(folder := old / "library")
    with pytest.raises(StorageFull, match=r"needs 0\.\d MiB .* has 0\.1 MiB free"):
        migrate(Full(), folder)
    with pytest.raises(ClusterMismatch):
        migrate(OsFiles(), folder, cluster_id="other")
    unlock = OsFiles().lock(f"{folder}/lock")
    with pytest.raises(DataDirInUse):
        migrate(OsFiles(), folder)
    unlock()
    assert bytes_in(folder) == before


def test_nothing_is_converted_twice_after_the_old_release_was_started_by_mistake(old):
    identity = (old / "store/0/host.json").read_bytes()
    migrate(OsFiles(), folder := old / "store/0")
    wanted = contents(OsFiles(), str(folder))
    assert json.loads(identity).items() <= json.loads(wanted[0]["host.json"]).items()
    (folder / "host.json").write_bytes(identity)
    with closing(sqlite3.connect(old / "store/1/kv.sqlite3", isolation_level=None)) as database:
        database.execute("DELETE FROM kv")
        database.execute("VACUUM INTO ?", [str(folder / "kv.sqlite3")])
    migrate(OsFiles(), folder)
    assert contents(OsFiles(), str(folder)) == wanted


async def test_an_old_log_is_recognized_without_its_identity(old):
    (old / "library/host.json").unlink()
    async with open_host(library_config(old / "library"), machines) as host:
        await check_library(host)


async def test_an_application_may_have_its_own_kv_sqlite3(old):
    with closing(sqlite3.connect(old / "library/kv.sqlite3")) as database:
        database.execute("CREATE TABLE kv (key, value)")
    async with open_host(library_config(old / "library"), machines) as host:
        await check_library(host)
    assert (old / "library/kv.sqlite3").exists()


def damage(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


async def test_a_damaged_snapshot_stops_only_its_group(old):
    damage(next(old.glob("library/snapshots/1/*.snap")), 1000)
    damage(old / "store.snap", -80)
    async with open_host(library_config(old / "library"), machines) as host:
        assert "needs an intact snapshot" in host.group(1).status().failed
        assert await host.group(2).query(None) == ITEMS
        with pytest.raises(SnapshotInvalid, match="damaged"):
            await host.restore_group(9, snapshot=old / "store.snap")
    assert [path.suffix for path in old.glob("library/snapshots/1/*")] == [".damaged"]


async def test_a_damaged_log_is_refused_or_salvaged(old):
    damage(min(old.glob("library/wal/*.wal")), 10_000)
    config = library_config(old / "library")
    with pytest.raises(CorruptRecord):
        migrate(OsFiles(), old / "library")
    async with open_host(attrs.evolve(config, recovery=RecoveryMode.SALVAGE), machines) as host:
        assert "damaged" in host.group(1).status().failed
        assert await host.group(3).query(None) == ITEMS


def test_a_damaged_database_is_named_and_kept(old):
    (old / "store/0/kv.sqlite3-wal").unlink()
    damage(old / "store/0/kv.sqlite3", 0)
    with pytest.raises(StorageFailed, match=r"kv\.sqlite3: file is not a database"):
        migrate(OsFiles(), old / "store/0")
    assert "format" not in (old / "store/0/host.json").read_text()


@pytest.mark.parametrize(
    "command",
    [[1, b"k", b"\0v"], [True, b"k"], [9, b"k"], [0, b"", b"v"], [0, b"k", None], [2, [b"k"]], [], 5],
)
def test_a_command_that_the_first_release_refused_gets_no_meaning(command):
    assert cbor2.loads(convert_command(cbor2.dumps(command))) is None
