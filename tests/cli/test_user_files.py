"""Files that users bring and get: encodings, permissions, incomplete backups and the working directory."""

import json
import os
import subprocess

import pytest
import trio

from multiraft import ConfigError
from multiraft.cli import main
from multiraft.cli.children import start_child
from multiraft.client import Client
from multiraft.kv.config import RedisPort, load_serve_config
from multiraft.kv.serve import open_kv
from tests.cli.helpers import command_line
from tests.kv.hosts import config

TOKEN = "1234567890123456"
SETTINGS = """data_dir = "data"
listen = "127.0.0.1:0"
http = "127.0.0.1:0"
[kv]
zone = "Zürich"
redis = "127.0.0.1:0"
"""


async def cli(served, *words):
    return await trio.to_thread.run_sync(main.run, [*map(str, words), "--host", served.http])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_byte_order_marks_and_line_endings(tmp_path, encoding, newline):
    settings = f'{SETTINGS}redis_password_file = "password"\nhttp_token_file = "token"'
    for name, text in {"host.toml": settings, "password": "pass wörd", "token": TOKEN}.items():
        (tmp_path / name).write_text(f"\ufeff{text}\n", encoding=encoding, newline=newline)
    found = load_serve_config(tmp_path / "host.toml")
    assert (found.site.zone, found.redis.password, found.access.token) == ("Zürich", "pass wörd", TOKEN)


def test_invisible_mistakes_are_named(tmp_path, capsys):
    path = tmp_path / "host.toml"
    path.write_text(SETTINGS.replace("= ", "=\u00a0"), encoding="utf-8")
    with pytest.raises(ConfigError, match="no-break space"):
        load_serve_config(path)
    path.write_text(f'{SETTINGS}redis_password = "secret "', encoding="utf-8")
    assert main.run(["config", "check", str(path)]) == 0
    assert "ends with white space" in capsys.readouterr().out


def test_other_encodings_are_not_guessed(tmp_path):
    (tmp_path / "host.toml").write_text(SETTINGS, encoding="cp1252")
    with pytest.raises(ConfigError, match=r"line 5 of .*save the file as UTF-8"):
        load_serve_config(tmp_path / "host.toml")


@pytest.mark.slow
def test_config_show_in_an_ascii_locale(tmp_path):
    (tmp_path / "host.toml").write_text(SETTINGS, encoding="utf-8")
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "MULTIRAFT_KV_HTTP_TOKEN": TOKEN}
    line = command_line("config", "show", tmp_path / "host.toml")
    shown = json.loads(subprocess.check_output([*line, "--json"], env=env))["kv"]
    assert (shown["zone"], shown["http_token"]) == ("Zürich", "(not shown)")
    assert rb"Z\xfcrich" in subprocess.check_output(line, env=env)


@pytest.fixture
async def backup(tmp_path, request):
    before = os.umask(0)
    try:
        async with open_kv(config(tmp_path / "data"), groups=3) as served, Client([served.http]) as client:
            await client.write_many((bytes([first]), os.urandom(100)) for first in range(256))
            assert await cli(served, "backup", tmp_path / "backup", *getattr(request, "param", ())) == 0
    finally:
        os.umask(before)
    return tmp_path / "backup"


async def test_data_and_backups_are_private(tmp_path, backup):
    """RocksDB's own files follow the umask, so their directory protects them."""
    paths = [path for path in backup.parent.rglob("*") if tmp_path / "data" / "kv" not in path.parents]
    assert len(paths) > 10
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize(
    ("backup", "indexed"),
    [([], True), (["--per-group"], True), (["--per-group"], False)],
    indirect=["backup"],
)
async def test_incomplete_backup_restores_nothing(tmp_path, backup, capsys, indexed):
    if not indexed:
        (backup / "groups.json").unlink()
    async with open_kv(config(tmp_path / "new"), join=True) as served:
        for group in (1, 2, 3):
            file = backup / f"{group}.snap"
            data = file.read_bytes()
            flipped = bytearray(data)
            flipped[len(data) // 2] ^= 1
            for damaged in (flipped, data[:-10], b"", None):
                file.unlink()
                if damaged is not None:
                    file.write_bytes(damaged)
                assert await cli(served, "restore", backup) == 1
                assert ("lacks the keys" if damaged is None else file.name) in capsys.readouterr().err
                assert not served.host.groups
            file.write_bytes(data)
        whole = {file: file.read_bytes() for file in (backup / f"{group}.snap" for group in (1, 2, 3))}
        for file, data in whole.items():
            file.write_bytes(data[:-10])
        assert await cli(served, "restore", backup) == 1
        message = capsys.readouterr().err
        for file, data in whole.items():
            assert file.name in message
            file.write_bytes(data)
        assert await cli(served, "restore", backup) == 0
        assert sorted(served.host.groups) == [1, 2, 3]


@pytest.mark.slow
async def test_children_ignore_the_working_directory(tmp_path, monkeypatch):
    for name in ("resource", "click", "attrs"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep)
    child = await start_child("help", "multiraft", ["--help"], str(tmp_path / "log"))
    async with child.process.stdin, child.process.stdout:
        assert await child.process.wait() == 0
    async with (
        open_kv(config(tmp_path / "data"), redis=RedisPort(address="127.0.0.1:0")) as served,
        await trio.open_tcp_stream("127.0.0.1", int(served.redis.rpartition(":")[2])) as redis,
    ):
        await redis.send_all(b"*3\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n0\r\n")
        assert await redis.receive_some() == b":1\r\n"


async def test_status_warns_of_unguarded_keys(tmp_path, capsys):
    async with open_kv(config(tmp_path), redis=RedisPort(address="127.0.0.1:0", password="secret")) as served:
        await cli(served, "status")
    assert any(
        line.startswith("warning:") and "kv.http_token" in line
        for line in capsys.readouterr().out.splitlines()
    )
