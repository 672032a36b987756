"""A host with an open port does not start, and no message shows a credential."""

import json

import pytest

from multiraft import ConfigError, HostConfig, open_host
from multiraft.cli import main
from multiraft.cli.lab import report
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.config import masked
from multiraft.kv.config import HttpAccess, ServeConfig
from multiraft.kv.machines import open_machines
from multiraft.kv.serve import open_kv
from multiraft.ranges import open_database
from multiraft.runtime.rocksdb import require_rocksdb
from tests.api.programs import Ledger
from tests.cli.helpers import multiraft
from tests.security.credentials import Secret

TOKEN = "made-up-for-this-test"
OPENERS = {
    "host": lambda host: open_host(host, lambda _: Ledger()),
    "cluster": lambda host: open_cluster(ClusterConfig(host=host), lambda _: Ledger()),
    "database": lambda host: open_database(ClusterConfig(host=host)),
    "store": lambda host: open_kv(host, access=HttpAccess(token=TOKEN)),
    "machines": lambda host: open_machines(ServeConfig(host=host), lambda _: Ledger()),
}


def run(capsys, *words):
    status = main.run([*map(str, words)])
    return status, "".join(capsys.readouterr())


@pytest.mark.smoke
@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0"])
@pytest.mark.parametrize("kind", OPENERS)
async def test_no_kind_of_host_starts_with_an_open_port(tmp_path, kind, listen):
    if kind == "database":
        require_rocksdb()
    fields = {"advertise": "127.0.0.1:0", "http": "127.0.0.1:0", "admin_token": TOKEN}
    with pytest.raises(ConfigError, match=r"^listen: .*multiraft secret new.*insecure"):
        async with OPENERS[kind](HostConfig(data_dir=tmp_path / "data", listen=listen, **fields)):
            pass
    with pytest.raises(ConfigError, match=r"^secret_file: cannot read"):
        async with OPENERS[kind](
            HostConfig(data_dir=tmp_path / "data", listen=listen, secret_file=tmp_path / "none", **fields)
        ):
            pass
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("lines", "refused"),
    [
        ('listen = "10.0.0.1:7001"\nhttp = "127.0.0.1:8001"', "listen"),
        (f'listen = "127.0.0.1:7001"\nhttp = "0.0.0.0:8001"\nadmin_token = "{TOKEN}"', "http"),
        (f'listen = "127.0.0.1:7001"\nhttp = "0.0.0.0:8001"\n[kv]\nhttp_token = "{TOKEN}"', None),
        ('listen = "localhost:7001"\nhttp = "[::1]:8001"', None),
        ('listen = "10.0.0.1:7001"\nhttp = "0.0.0.0:8001"\nsecret_file = "secret"', None),
        ('listen = "10.0.0.1:7001"\nhttp = "0.0.0.0:8001"\ninsecure = true', None),
    ],
)
def test_the_check_of_a_file_agrees_with_serve(capsys, tmp_path, lines, refused):
    (path := tmp_path / "host.toml").write_text(f'data_dir = "data"\n{lines}\n')
    status, said = run(capsys, "config", "check", path)
    assert status == (2 if refused else 0)
    assert ("warning: `insecure`" in said) == ("insecure" in lines)
    if refused:
        assert said.startswith(f"multiraft: error: {refused}: whoever reaches")
        assert run(capsys, "serve", "--config", path, "--hosts", 2) == (2, said)
        assert [*tmp_path.iterdir()] == [path]


@pytest.mark.parametrize(
    "line",
    [
        'redis = "127.0.0.1:6379"\nredis_password = 8675309',
        'redis = "redis://:8675309@127.0.0.1:6379"',
        'redis = "redis://127.0.0.1:6379?password=8675309"',
        'peers = ["me:86 8675309@127.0.0.1:7001"]',
        "http_token = 8675309",
    ],
)
def test_a_wrong_setting_shows_no_password(capsys, tmp_path, line):
    head = 'data_dir = "data"\nlisten = "127.0.0.1:7001"\nhttp = "127.0.0.1:8001"\n[kv]\n'
    (path := tmp_path / "host.toml").write_text(head + line)
    status, said = run(capsys, "config", "check", path)
    assert status == 2
    assert "8675309" not in said


def test_a_credential_in_the_wrong_place_is_neither_shown_nor_sent(capsys, tmp_path):
    secret, host = Secret(tmp_path), ("--host", "127.0.0.1:1")
    token, line = secret.tokens["admin"], secret.path.read_text().strip()
    for words in (
        ("status", *host, "--token-file", token),
        ("status", *host, "--token-file", secret.path),
        ("status", *host, token),
        ("top", *host, "--keys", "--data-token-file", secret.token_file("admin")),
        ("secret", "token", line),
        ("bench", "--set", f"admin_token {token[10:40]}"),
    ):
        status, said = run(capsys, *words)
        assert status == 2
        assert token[12:30] not in said
        assert line[-20:] not in said
    (path := tmp_path / "host.toml").write_text(
        f'data_dir = "d"\nlisten = "127.0.0.1:1"\nsecret_file = "{line}"'
    )
    status, said = run(capsys, "config", "show", path)
    assert (status, line[-20:] in said) == (0, False)


def test_a_name_that_begins_like_a_token_is_shown():
    assert masked({"listen": "mr1.data.example.com:7001"}) == {"listen": "mr1.data.example.com:7001"}


@pytest.mark.slow
def test_a_report_shows_no_token(tmp_path):
    secret, page = Secret(tmp_path), tmp_path / "report.html"
    settings = "--set", f"admin_token={TOKEN}", f"--set=secret_file={secret.path}"
    short = "--groups", 1, "--hosts", 1, "--seconds", 0.5, "--warmup", 0, "--rate", 100
    done = multiraft("bench", "--served", *short, *settings, "--report", page, "--max-failures", 0)
    assert done.status == 0, done
    assert TOKEN not in page.read_text() + done.out
    (point,) = json.loads(report.FIGURES.search(page.read_text())[1])["points"]
    assert point["settings"]["admin_token"] == "(not shown)"
