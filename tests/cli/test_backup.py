"""The backup commands, and the program on their page."""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import trio

from multiraft import ConfigError, Host, HostConfig, Member, Role, StorageFull
from multiraft.backup import read_index
from multiraft.cli import backup, main
from multiraft.cluster import ClusterConfig
from multiraft.kv.serve import open_kv
from multiraft.ranges import open_database
from multiraft.runtime import system
from tests.api.programs import Accounts, change, create_on, open_hosts

pytestmark = pytest.mark.slow


async def cli(*line):
    return await trio.to_thread.run_sync(main.run, [*map(str, line)])


def host_config(folder, **fields):
    return HostConfig(data_dir=str(folder), listen="127.0.0.1:0", http="127.0.0.1:0", **fields)


def test_the_documented_program_prints_what_the_page_shows(tmp_path):
    page = (Path(__file__).parents[2] / "docs/backup.md").read_text(encoding="utf-8")
    program, shown = re.findall(r"```(?:python|text)\n(.*?)```", page, re.DOTALL)
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True) == shown


async def test_a_database_is_backed_up_over_its_admin_api(tmp_path, capsys):
    full, more, token = tmp_path / "full", tmp_path / "more", "a-token-for-this-test"
    (tmp_path / "token").write_text(token)
    config = ClusterConfig(host=host_config(tmp_path / "a", admin_token=token), boundaries=[b"m"])
    async with open_database(config) as db, httpx.AsyncClient(trust_env=False) as client:
        at = ["--host", db.cluster.host.http_address, "--token-file", tmp_path / "token"]
        url, headers = f"http://{at[1]}/admin/cluster/backup", {"Authorization": f"Bearer {token}"}
        assert (await client.post(url, json={"request": ""})).status_code == 401
        assert (await client.post(url, json={"request": 1}, headers=headers)).status_code == 400
        assert b"malformed" in (await client.post(url, json={"request": "80"}, headers=headers)).content
        await db.put(b"a", b"1")
        assert await cli("backup", full, *at) == 0
        assert "2 of 2 groups saved: consistent" in capsys.readouterr().out
        assert await cli("backup", full, *at) == 1
        assert "already has a backup" in capsys.readouterr().err
        assert await cli("backup", full, "--base", full, *at) == 2
        assert await cli("backup", more, "--base", tmp_path / "nowhere", *at) == 2
        assert await cli("backup", more, "--base", full, *at) == 0
    capsys.readouterr()
    assert await cli("verify", more, "--json") == 0
    assert json.loads(capsys.readouterr().out)["bases"] == [str(full)]
    (full / "2.snap").unlink()
    assert await cli("verify", more) == 1
    assert "2.snap is missing" in capsys.readouterr().err


@pytest.mark.parametrize("how", ["option", "command", "interrupted"])
async def test_a_store_is_restored_from_an_increment(tmp_path, monkeypatch, how):
    async with open_kv(host_config(tmp_path / "old"), groups=3) as old:
        await old.db.put(b"a", b"1")
        assert await cli("backup", tmp_path / "full", "--host", old.http) == 0
        await old.db.put(b"z", b"2")
        assert await cli("backup", tmp_path / "more", "--base", tmp_path / "full", "--host", old.http) == 0
    new, restore, real = host_config(tmp_path / "new"), str(tmp_path / "more"), Host.restore_group

    async def fail_one(host, group, **options):
        if group == 2:
            raise StorageFull("no space")
        return await real(host, group, **options)

    async def refused(reason, **options):
        with pytest.raises(ConfigError, match=reason):
            async with open_kv(new, **options):
                pass

    await refused("without --peers or --join", restore=restore, join=True)
    if how == "interrupted":
        with monkeypatch.context() as patch:
            patch.setattr(Host, "restore_group", fail_one)
            await refused("no space", restore=restore)
        await refused("was interrupted")
        await refused("another backup", restore=str(tmp_path / "full"))
    async with open_kv(new, **{"join": True} if how == "command" else {"restore": restore}) as served:
        if how == "command":
            assert await cli("restore", restore, "--host", served.http) == 0
        await served.db.put(b"a", b"3")
    async with (
        open_kv(new, restore=None if how == "command" else restore) as served,
        open_kv(host_config(tmp_path / "other"), join=[served.host.address]) as other,
    ):
        assert [each async for each in other.db.scan()] == [(b"a", b"3"), (b"z", b"2")]


async def test_a_restored_store_restarts_after_its_own_backup_has_taken_the_path(tmp_path):
    folder, new = tmp_path / "backup", host_config(tmp_path / "new")
    async with open_kv(host_config(tmp_path / "old")) as old:
        await old.db.put(b"a", b"1")
        assert await cli("backup", folder, "--host", old.http) == 0
    async with open_kv(new, restore=str(folder)) as served:
        await served.db.put(b"a", b"2")
        folder.rename(tmp_path / "first")
        assert await cli("backup", folder, "--host", served.http) == 0
    async with open_kv(new, restore=str(folder)) as served:
        assert await served.db.get(b"a") == b"2"


@pytest.mark.parametrize("options", [(), ("--per-group",)])
async def test_every_bad_file_is_named(tmp_path, capsys, options):
    folder = tmp_path / "backup"
    async with open_kv(host_config(tmp_path / "a"), groups=5) as served:
        await served.db.put(b"a", b"1")
        assert await cli("backup", folder, *options, "--host", served.http) == 0
        (folder / "1.snap").unlink()
        for file in (folder / f"{group}.snap" for group in (2, 4, 5)):
            file.write_bytes(file.read_bytes()[:-9])
        capsys.readouterr()
        assert await cli("restore", folder, "--host", served.http) == 1
    assert {*re.findall(r"(\d)\.snap", capsys.readouterr().err)} == {*"1245"}


def contents(folder):
    return {each.name: each.read_bytes() for each in folder.iterdir()}


def plain_hosts(folder, names):
    return open_hosts(folder, names, machines=lambda _: Accounts(), http="127.0.0.1:0")


async def create(host, group_id):
    group = await host.create_group(group_id, [Member(1, host.address)])
    await group.propose(change(ann=1, zoe=2))
    return group


async def test_no_later_backup_changes_a_complete_one(tmp_path):
    folders = _, old, full, _ = [tmp_path / name for name in ("indexed", "old", "full", "more")]
    async with (
        open_kv(host_config(tmp_path / "one")) as one,
        open_kv(host_config(tmp_path / "other"), groups=3) as other,
        plain_hosts(tmp_path, "a") as (plain,),
    ):
        await create(plain, 7)
        for folder, options in zip(folders, [["--per-group"]] * 2 + [[], ["--base", full]], strict=True):
            assert await cli("backup", folder, *options, "--host", one.http) == 0
        (old / "groups.json").unlink()
        before = [*map(contents, folders)]
        assert await cli("split", 1, "--at", "m", "--id", 2, "--host", one.http) == 0
        for folder in folders:
            for address in (one.http, other.http, plain.http_address):
                for options in ([], ["--per-group"], ["--base", full]):
                    assert await cli("backup", folder, *options, "--host", address) != 0
            with pytest.raises(ConfigError, match="already has a backup"):
                await one.db.backup(folder)
        assert [*map(contents, folders)] == before


async def test_a_complete_backup_gains_only_whole_groups_that_fit(tmp_path, monkeypatch, capsys):
    folder = tmp_path / "backup"
    async with plain_hosts(tmp_path, "ab") as (a, b):
        group, _ = await create(a, 5), await create(b, 6)
        assert await cli("backup", folder, "--host", a.http_address) == 0
        before, real = contents(folder), backup._copy
        await create(b, 7)
        for copy in (
            lambda _, *rest: real(tmp_path / "on another machine", *rest),
            lambda source, file, _: file.write_bytes(source.read_bytes()[:-9]),
        ):
            monkeypatch.setattr(backup, "_copy", copy)
            assert await cli("backup", folder, "--host", b.http_address) == 1
            assert contents(folder) == before
        monkeypatch.setattr(
            backup, "_copy", lambda at, file, place: real(at if file.stem == "6" else folder, file, place)
        )
        assert await cli("backup", folder, "--host", b.http_address) == 1
        assert read_index(folder).groups == {5, 6}  # what it reports as saved is kept
        assert await cli("verify", folder) == 0
        monkeypatch.undo()
        assert await cli("backup", folder, "--host", b.http_address) == 0
        await group.split(b"m")
        assert await cli("backup", folder, "--host", a.http_address) == 1
        assert "already has a backup" in capsys.readouterr().err
    assert sorted(contents(folder)) == ["5.snap", "6.snap", "7.snap", "groups.json", "sources.json"]
    (folder / "6.snap").unlink()
    assert await cli("verify", folder) == 1


@pytest.mark.parametrize("moves", [False, True])
async def test_a_change_of_members_does_not_stop_the_next_hosts_backup(tmp_path, moves):
    folder = tmp_path / "backup"
    async with open_hosts(
        tmp_path, "ab", lambda _: Accounts(), http="127.0.0.1:0", snapshot_keep_entries=0
    ) as (a, b):
        shared, own = (await create_on([a, b], 5))[1], await create(b, 6)
        await own.snapshot()
        await shared.add_member(Member(3, "127.0.0.1:1", Role.LEARNER))
        await a.group(5).read_barrier()
        assert await cli("backup", folder, "--host", a.http_address) == 0
        await (shared.update_member(3, address="127.0.0.1:2") if moves else shared.remove_member(3))
        assert await cli("backup", folder, "--host", b.http_address) == 0
    assert sorted(contents(folder)) == ["5.snap", "6.snap", "groups.json", "sources.json"]
    assert await cli("verify", folder) == 0


async def test_added_files_are_durable_before_the_index_lists_them(tmp_path, monkeypatch):
    folder, sync, synced = tmp_path / "backup", system.sync_directory, []

    def watch(path):
        sync(path)
        if path == folder:
            synced.append(((folder / "6.snap").exists(), 6 in read_index(folder).groups))

    async with plain_hosts(tmp_path, "ab") as (a, b):
        await create(a, 5)
        await create(b, 6)
        assert await cli("backup", folder, "--host", a.http_address) == 0
        monkeypatch.setattr(system, "sync_directory", watch)
        assert await cli("backup", folder, "--host", b.http_address) == 0
    assert synced[:2] == [(True, False), (True, True)]


async def test_a_per_group_backup_waits_for_a_consistent_one_in_its_directory(tmp_path, monkeypatch):
    folder, real = tmp_path / "backup", fcntl.flock
    async with open_kv(host_config(tmp_path / "a")) as served:
        await served.db.backup(folder)
        before = contents(folder)
        # As just before its end: it holds the lock, and only the manifest is missing.
        (folder / "manifest.json").unlink()
        fcntl.flock(running := os.open(folder, os.O_RDONLY), fcntl.LOCK_EX)

        def finish_when_waited_for(descriptor, operation):
            monkeypatch.undo()
            with pytest.raises(BlockingIOError):
                real(descriptor, operation | fcntl.LOCK_NB)
            (folder / "manifest.json").write_bytes(before["manifest.json"])
            os.close(running)
            real(descriptor, operation)

        monkeypatch.setattr(fcntl, "flock", finish_when_waited_for)
        assert await cli("backup", folder, "--per-group", "--host", served.http) == 1
        assert contents(folder) == before


def test_two_runs_that_copy_the_same_group_at_once_leave_a_whole_file(tmp_path, monkeypatch):
    def overtaken(source, file):
        monkeypatch.undo()
        file.write(source.read(2))
        file.flush()
        backup._copy(second, saved, "b")
        assert saved.read_bytes() == b"second"
        file.write(source.read())

    first, second, saved = (tmp_path / name for name in ("first", "second", "5.snap"))
    first.write_bytes(b"first")
    second.write_bytes(b"second")
    monkeypatch.setattr(shutil, "copyfileobj", overtaken)
    backup._copy(first, saved, "a")
    assert saved.read_bytes() == b"first"
    assert {*tmp_path.iterdir()} == {first, second, saved}


def test_a_copy_replaces_what_a_killed_run_has_left(tmp_path):
    source, saved = tmp_path / "source", tmp_path / "5.snap"
    source.write_bytes(b"new")
    (tmp_path / "5.part").write_bytes(b"the start of a longer one")
    backup._copy(source, saved, "a")
    assert saved.read_bytes() == b"new"
    assert {*tmp_path.iterdir()} == {source, saved}
