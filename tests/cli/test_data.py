"""The data commands, a live restore and `top --keys`, on a real store with two tokens."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from multiraft import sync
from multiraft.cli.main import run
from multiraft.cli.ports import free_ports
from multiraft.ranges import keys
from multiraft.ranges.model.functions import STANDARD
from multiraft.ranges.model.item import INCOMPLETE
from multiraft.ranges.model.standard import LOAD, LOAD_PART, LOADING
from tests.ranges.hosts import lease, push

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    folder, (listen, http, port) = tmp_path_factory.mktemp("store"), free_ports(3)
    for name in ("admin", "data"):
        (folder / name).write_text(name * 8)
    (folder / "host.toml").write_text(
        f'listen = "127.0.0.1:{listen}"\nhttp = "127.0.0.1:{http}"\ndata_dir = "{folder}/host"\n'
        f'admin_token_file = "{folder}/admin"\n[kv]\nhttp_token_file = "{folder}/data"\n'
        f'redis = "127.0.0.1:{port}"\ngroups = 4\nfunctions = ["tests.ranges.hosts"]'
    )
    command = [sys.executable, "-m", "multiraft", "serve", "--config", folder / "host.toml"]
    with subprocess.Popen(command, cwd=Path(__file__).parents[2]) as host:
        try:
            with (
                sync.connect([f"127.0.0.1:{http}"], token="data" * 8, timeout_s=120) as db,
                redis.Redis("127.0.0.1", port, socket_timeout=60) as client,
            ):
                yield db, client, folder, f"127.0.0.1:{http}"
        finally:
            host.kill()


@pytest.fixture
def cli(store, capsys):
    def call(*words, status=0, token="data"):
        assert run([*map(str, words), "--host", address, "--token-file", str(folder / token)]) == status
        return capsys.readouterr()[bool(status)]

    db, _, folder, address = store
    db.clear()
    return call


def test_get_put_delete_and_scan(store, cli):
    db, *_ = store
    cli("put", '("order", 7)', "café", "--ttl", 864000)
    assert db.get(keys.pack(("order", 7))) == "café".encode()
    db.put_many({keys.pack(("orders", 1)): b"", b"a\x1b[2J": b"\xc2\x9b\n\xff", b"b": b"2"})
    assert cli("scan", "--prefix", '("order",)') == "('order', 7) = café\n  (expires in 10.0 days)\n"
    assert cli("scan", "a", "--reverse") == "b = 2\n" + r"a\x1b[2J = \xc2\x9b\n\xff" + "\n"
    assert json.loads(cli("get", r"a\x1b[2J", "--json"))["value"] == {"base64": "wpsK/w=="}
    assert json.loads(cli("scan", "--limit", 1, "--json"))["tuple"] == ["order", 7]
    assert cli("get", "b", "--raw") == "2"
    assert "every key" in cli("delete", "--prefix", "", status=2)
    assert "not a tuple" in cli("get", "(order, 7)", status=2)
    assert "--token-file" in cli("get", "b", token="admin", status=1)
    assert cli("delete", "--prefix", '("order",)') == cli("delete", "b") == "deleted 1 key\n"
    assert "does not exist" in cli("get", "b", status=1)
    assert db.count() == 2


def test_fields_and_redis_types_are_readable(store, cli):
    db, client, *_ = store
    client.hset("h", "name", "ann")
    client.lpush("l", "b", "a")
    client.sadd("s", "x")
    client.zadd("z", {"one": 1, "half": 0.5})
    db.call(push, b"own", b"x", b"y")
    assert cli("get", "h") == "(hash, 1 element)\n  name: ann\n"
    assert cli("get", "l") == "(list, 2 elements)\n  - a\n  - b\n"
    assert cli("get", "s") == "(set, 1 element)\n  - x\n"
    assert cli("get", "z") == "(zset, 2 elements)\n  half: 0.5\n  one: 1\n"
    assert cli("get", "own", "--fields", 1) == "\n  \\x00\\x00\\x00\\x00: x\n  (1 more; see --fields)\n"
    assert (client.incrby("n", 5), db.add(b"n", -7), client.incr("n")) == (5, -2, -1)


def test_a_live_restore_brings_back_only_what_is_missing(store, cli, tmp_path):
    def state():
        return [
            json.loads(line) | {"version": 0, "ttl": 0}
            for line in cli("scan", "--prefix", "u/", "--json").splitlines()
        ]

    def restore(*options):
        found = json.loads(cli("restore", tmp_path / "next", "--live", "--prefix", "u/", "--json", *options))
        assert (found["expired"], found["lock_keys"]) == (0, 2)
        return found["restored"], found["existing"]

    db, client, *_ = store
    db.put_many({b"u/deleted": b"", b"u/kept": b"old", b"v": b"", b"u/large": bytes(1 << 21).hex().encode()})
    client.rpush("u/list", *range(4500))
    cli("backup", tmp_path / "full", token="admin")
    db.delete(b"u/deleted")
    db.call(lease, b"u/lease", b"x", 10**9)
    client.zadd("u/list\0", {"a": 1})
    with db.lock(b"u/lock", ttl=1000):
        cli("backup", tmp_path / "next", "--base", tmp_path / "full", token="admin")
    before = state()
    db.clear()
    db.put(b"u/kept", b"new")
    db.call(STANDARD[LOAD], b"u/list", False, LOADING, 0, 0, [(b"name", b"")])  # as 0.7 has left it
    assert restore("--dry-run") == (4, 1)
    assert db.count() == 2
    assert restore() == (4, 1)
    assert db.get_many([b"u/kept", b"v"]) == [b"new", None]
    assert restore() == (0, 5)
    assert restore("--overwrite") == (5, 0)
    assert state() == before
    assert client.lrange("u/list", 0, -1) == [b"%d" % n for n in range(4500)]
    assert "need --live" in cli("restore", tmp_path / "next", "--dry-run", status=2)


def test_nobody_sees_or_changes_a_part_of_the_fields_of_a_live_restore(store, cli, tmp_path):
    db, client, *_ = store
    client.hset("half", mapping=dict.fromkeys(range(4500), "v"))
    cli("backup", tmp_path / "whole", token="admin")
    first_part = (STANDARD[LOAD_PART], b"half", True, INCOMPLETE, b"", 1, 0, [(b"name", b"")])
    assert db.call(*first_part)
    for call in (
        lambda: client.hlen("half"),
        lambda: client.hset("half", 1, 2),
        lambda: client.expire("half", 9),
    ):
        with pytest.raises(redis.ResponseError, match="being restored"):
            call()
    assert "being restored" in cli("get", "half")
    cli("backup", tmp_path / "during", token="admin")
    assert "was incomplete" in cli("restore", tmp_path / "during", "--live", "--prefix", "half", status=1)
    assert "restored 1 key" in cli("restore", tmp_path / "whole", "--live", "--prefix", "half")
    assert len(client.hgetall("half")) == client.hlen("half") == 4500
    db.call(*first_part)
    client.set("half", LOADING)
    assert not db.call(STANDARD[LOAD_PART], b"half", INCOMPLETE, 0, b"", 1, 0, [])
    assert "skipped 1 existing" in cli("restore", tmp_path / "whole", "--live", "--prefix", "half")
    assert db.get(b"half") == LOADING


def test_hot_keys_need_the_data_token(store, cli):
    db, _, folder, _ = store
    for _ in range(100):
        db.add(b"secret\x1b", 1)
    assert r"secret\x1b" in cli("top", "--keys", "--data-token-file", folder / "data", token="admin")
    for options in ([], ["--json"], ["--data-token-file", folder / "admin"]):
        shown = cli("top", "--keys", *options, token="admin")
        assert ".add" in shown
        assert "secret" not in shown


def test_a_ttl_takes_units(cli):
    for ttl in ("10d", "240h", "14400m", "864000s", "864000000ms", "8.64e5"):
        cli("put", "k", "v", "--ttl", ttl)
        assert "expires in 10.0 days" in cli("get", "k")
    for ttl in ("0h", "-1h", "h", "nan", "9" * 20 + "d"):
        assert "--ttl" in cli("put", "k", "v", "--ttl", ttl, status=2)
    assert "such as 90, 15m or 1h" in cli("put", "k", "v", "--ttl", "1y", status=2)


def test_a_negative_value_gets_a_hint_that_works(store, cli):
    db, _, folder, address = store
    assert "then --," in cli("put", "balance", "-5", status=2)
    assert "then --," not in cli("put", "balance", "5", "--tll", status=2)
    assert run(["put", "--host", address, "--token-file", str(folder / "data"), "--", "balance", "-5"]) == 0
    assert db.get(b"balance") == b"-5"
