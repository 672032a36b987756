"""The backup commands, and the program on their page."""

import json
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import trio

from multiraft import ConfigError, Host, HostConfig, StorageFull
from multiraft.cli import main
from multiraft.cluster import ClusterConfig
from multiraft.kv.serve import open_kv
from multiraft.ranges import open_database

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
        assert await cli("backup", full, *at) == 0
        assert "already has a backup" in capsys.readouterr().out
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
        open_kv(new, restore=restore) as served,
        open_kv(host_config(tmp_path / "other"), join=[served.host.address]) as other,
    ):
        assert [each async for each in other.db.scan()] == [(b"a", b"3"), (b"z", b"2")]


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
