"""The backup commands, and the program on their page."""

import json
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import trio

from multiraft import HostConfig
from multiraft.cli import main
from multiraft.cluster import ClusterConfig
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
        assert "has them all" in capsys.readouterr().out
        assert await cli("backup", full, "--base", full, *at) == 2
        assert await cli("backup", more, "--base", tmp_path / "nowhere", *at) == 2
        assert await cli("backup", more, "--base", full, *at) == 0
    capsys.readouterr()
    assert await cli("verify", more, "--json") == 0
    assert json.loads(capsys.readouterr().out)["bases"] == [str(full)]
    (full / "2.snap").unlink()
    assert await cli("verify", more) == 1
    assert "2.snap is missing" in capsys.readouterr().err
