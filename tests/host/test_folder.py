"""Data folders of which a part is missing, old or somebody else's are refused or healed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from multiraft import (
    CorruptRecord,
    GroupFailed,
    Host,
    MemberForgotten,
    MultiraftError,
    StateMachineFailed,
    StorageFailed,
    open_host,
)
from multiraft.compiled import BUILD
from multiraft.types import GroupId
from tests.host.helpers import cluster, config, create, journals, until
from tests.host.machines import Journal

pytestmark = pytest.mark.slow  # real files and sockets

SMALL = {"segment_bytes": 1 << 16, "max_log_bytes": 1 << 20}


def open_one(folder: Path, **more: object):  # type: ignore[no-untyped-def]
    return open_host(config(folder, **SMALL, **more), journals)


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


async def fill(host: Host, group_id: GroupId = 7, count: int = 50) -> None:
    group = host.groups.get(group_id) or await host.create_group(group_id, snapshot_keep_entries=0)
    await group.propose_many([b"%d" % number for number in range(count)])
    await group.snapshot()


# --- what does not belong there -------------------------------------------------------------------

STRAY = [
    "lost+found/", ".DS_Store", "notes.txt", "host.json~", ".host.json.swp", "host.json.bak", "7", "8/x",
    "wal/lost+found/", "wal/.DS_Store", "wal/0000000000000001.wal~", "wal/0000000000000001.wal.bak",
    "wal/0000000000000001 (copy).wal", "wal/notes.wal", "wal/1.wal", "wal/backup-2", "wal/x.new",
    "snapshots/lost+found/", "snapshots/.DS_Store", "snapshots/notes.txt", "snapshots/007/notes",
    "snapshots/\N{ARABIC-INDIC DIGIT SEVEN}/x",
    "snapshots/2024/report.txt", "snapshots/0/x", "snapshots/99", "snapshots/7/notes.txt",
    "snapshots/7/.DS_Store",
    "snapshots/7/lost+found/", "snapshots/7/zzz.snap", "snapshots/7/backup.part",
    "snapshots/7/00000000000000000009-00000000000000000001.snap~",
]  # fmt: skip


async def test_what_does_not_belong_there_is_left_alone(tmp_path: Path) -> None:
    """The host starts, and takes, lists, replaces and removes what is its own, beside all of it."""
    async with open_one(tmp_path / "a") as host:
        await fill(host)
    for name in STRAY:
        path = tmp_path / "a" / name
        if name.endswith("/"):
            path.mkdir(parents=True)
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"do not touch")
    async with open_one(tmp_path / "a", max_snapshot_files=0) as host:
        assert len(await host.group(7).query(None)) == 50
        await fill(host)
        await host.create_group(2024)
        await fill(host, 2024)
        await host.remove_group(2024)
        own = [*(tmp_path / "a/snapshots/7").glob("0*.snap")]
        await until(lambda: len([path for path in own if path.exists()]) == 1)
        await host.remove_group(7)
    for name in STRAY:
        assert (tmp_path / "a" / name).exists(), name


async def test_something_in_the_place_of_a_groups_folder_is_named(tmp_path: Path) -> None:
    """No snapshot of that group could be written; better before it has any data."""
    (tmp_path / "a/snapshots").mkdir(parents=True)
    (tmp_path / "a/snapshots/7").write_text("a file")
    async with open_one(tmp_path / "a") as host:
        await fill(host, 8)
        with pytest.raises(StorageFailed, match="snapshots/7"):
            await host.create_group(7)
        await fill(host, 8)


# --- what is missing ------------------------------------------------------------------------------


async def lives(folder: Path) -> None:
    """Start and stop until the log has several segments."""
    for _ in range(3):
        async with open_one(folder) as host:
            await fill(host, count=2000)


async def test_a_log_without_its_newest_part_is_refused(tmp_path: Path) -> None:
    folder = tmp_path / "a"
    await lives(folder)
    async with open_one(folder) as host:
        found = len(await host.group(7).query(None))
    segments = sorted((folder / "wal").glob("*.wal"))
    assert len(segments) > 1
    shutil.copytree(folder, tmp_path / "whole")
    for lost in (segments[-1:], segments[-2:]):
        shutil.rmtree(folder)
        shutil.copytree(tmp_path / "whole", folder)
        for segment in lost:
            segment.unlink()
        before = contents(folder)
        for _ in range(2):
            with pytest.raises((StorageFailed, CorruptRecord), match=r"lost its end|missing"):
                async with open_one(folder):
                    pass
        assert contents(folder) == before, "nothing was changed, so that the rest may still be put beside it"
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "whole", folder)
    async with open_one(folder) as host:
        assert len(await host.group(7).query(None)) == found


async def test_an_older_log_beside_newer_files_is_refused(tmp_path: Path) -> None:
    """Somebody put `wal` back from a backup."""
    folder = tmp_path / "a"
    await lives(folder)
    shutil.copytree(folder / "wal", tmp_path / "backup")
    async with open_one(folder) as host:
        await fill(host)
    shutil.rmtree(folder / "wal")
    shutil.copytree(tmp_path / "backup", folder / "wal")
    with pytest.raises(StorageFailed, match=r"has lost its end.*replaced by an older copy"):
        async with open_one(folder):
            pass


async def test_a_log_that_ends_before_a_snapshot_of_its_own_stops_that_group(tmp_path: Path) -> None:
    """As `host.json` and `log-end` are old, too, only the snapshot tells that there was more."""
    folder = tmp_path / "a"
    async with open_one(folder) as host:
        await fill(host, 8)
        await (await host.create_group(7)).propose(b"early")
    shutil.copytree(folder, tmp_path / "backup")
    async with open_one(folder) as host:
        await fill(host)
    for name in ("wal", "host.json", "log-end"):
        shutil.move(folder / name, tmp_path / f"newer-{name}")
        shutil.move(tmp_path / "backup" / name, folder / name)
    async with open_one(folder) as host:
        with pytest.raises(MemberForgotten, match=r"group 7: .*\.snap was taken here at index \d+"):
            await host.group(7).query(None)
        assert await host.group(8).query(None)


async def test_a_group_whose_snapshots_are_missing_is_stopped_alone(tmp_path: Path) -> None:
    folder = tmp_path / "a"
    async with open_one(folder) as host:
        await fill(host)
        await until(lambda: host.group(7).status().first_index > 1)
        await (await host.create_group(8)).propose(b"x")
    shutil.rmtree(folder / "snapshots")
    async with open_one(folder) as host:
        with pytest.raises(
            MultiraftError,
            match=r"group 7: the log needs an intact snapshot file.*Restore the `snapshots` directory",
        ):
            await host.group(7).query(None)
        assert await host.group(8).query(None) == [b"x"]


async def test_snapshots_without_their_log_are_not_thrown_away(tmp_path: Path) -> None:
    """They are the last copy. To make the group anew would delete them."""
    folder = tmp_path / "a"
    async with open_one(folder) as host:
        await fill(host)
        await fill(host, 8)
        await host.remove_group(8)
    shutil.rmtree(folder / "wal")
    with pytest.raises(StorageFailed, match=r"wal is missing.*move host\.json away"):
        async with open_one(folder):
            pass
    (folder / "host.json").unlink()
    for _ in range(2):
        async with open_one(folder) as host:
            with pytest.raises(GroupFailed, match=r"group 7 is not in the log.*snapshots/7/.*\.snap"):
                await host.create_group(7)
            if 8 not in host.groups:  # that one was removed, and may be made anew
                await host.create_group(8)
    (file,) = (folder / "snapshots/7").glob("*.snap")
    async with open_one(folder) as host:
        group = await host.restore_group(7, snapshot=file)
        assert len(await group.query(None)) == 50


class Kept(Journal):
    """Its state is somewhere else, and outlives the log."""

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # what was kept
        return self.entries[-1][0] if self.entries else 0


async def test_state_without_its_log_is_refused(tmp_path: Path) -> None:
    """Its entries would pass for those of the new log: old values as the newest, and new ones skipped."""
    kept: dict[GroupId, Kept] = {}

    def machines(group: GroupId) -> Kept:
        return kept.setdefault(group, Kept())

    folder = tmp_path / "a"
    async with open_host(config(folder), machines) as host:
        await (await host.create_group(7)).propose(b"old")
    shutil.rmtree(folder / "wal")
    (folder / "host.json").unlink()
    async with open_host(config(folder), machines) as host:
        with pytest.raises(StateMachineFailed, match=r"group 7 is not on this host.*applied up to.*keep it"):
            await host.create_group(7)
        kept.clear()
        await (await host.create_group(7)).propose(b"new")
        assert await host.group(7).query(None) == [b"new"]


async def test_a_host_without_its_identity_is_refused_where_others_know_it(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as hosts:
        groups = await create(hosts, 7)
        with trio.fail_after(10):
            for group in groups:
                await group.propose(b"x")
    folder = tmp_path / "0"
    identity = folder / "host.json"
    identity.rename(tmp_path / "aside")
    for _ in range(2):
        with pytest.raises(StorageFailed, match=r"host\.json is missing.*Restore the file"):
            async with open_one(folder):
                pass
    (tmp_path / "aside").rename(identity)
    async with open_one(folder) as host:
        assert 7 in host.groups

    async with open_one(tmp_path / "alone") as host:
        await fill(host)
    (tmp_path / "alone" / "host.json").unlink()
    async with open_one(tmp_path / "alone") as host:  # nobody knew it
        await fill(host)


# --- what is said ---------------------------------------------------------------------------------


async def test_an_open_host_names_its_folder_and_says_when_that_is_new(tmp_path: Path) -> None:
    """A volume that is not mounted, and another working directory, look like a first start."""
    for events in (
        ["the data directory is new: if this host had data before, check the path and the mount"],
        [],
    ):
        with capture_logs() as logs:
            async with open_one(tmp_path / "a"):
                pass
        assert [line["event"] for line in logs if line["log_level"] == "warning"] == events
        (opened,) = [line for line in logs if line["event"] == "host open"]
        assert (opened["data_dir"], opened["build"]) == (str(tmp_path / "a"), BUILD)
