"""`multiraft config`: a file that a host starts with, and what the environment changes in it."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import attrs
import pytest

from multiraft.cli import main
from multiraft.cli.config import field_docs
from multiraft.config import HostConfig
from multiraft.kv.config import KvTable, load_serve_config


def run(capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, str, str]:
    status = main.run([str(each) for each in arguments])
    captured = capsys.readouterr()
    return status, captured.out, captured.err


@pytest.fixture
def made(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Path:
    """What `config default` prints, as a file."""
    status, out, _ = run(capsys, "config", "default")
    assert status == 0
    path = tmp_path / "host.toml"
    path.write_text(out)
    assert run(capsys, "secret", "new", tmp_path / "secret")[0] == 0
    return path


def test_the_default_file_says_every_default(capsys: pytest.CaptureFixture[str], made: Path) -> None:
    """As it stands it is fine; and each commented line, taken in, changes nothing."""
    assert run(capsys, "config", "check", made)[0] == 0
    plain = load_serve_config(made)
    lines = made.read_text().splitlines()
    values = [line.removeprefix("# ") for line in lines if " = " in line and "/etc/" not in line]
    assert len(values) > 30
    kv = values.index("groups = 1")
    whole = made.with_name("whole.toml")
    whole.write_text("\n".join([*values[:kv], "[kv]", *values[kv:]]))
    assert load_serve_config(whole) == plain
    assert set(tomllib.loads(whole.read_text())) > {"tick_interval_s", "read_mode", "recovery"}


@pytest.mark.parametrize("kind", [HostConfig, KvTable])
def test_every_field_is_explained(kind: type[attrs.AttrsInstance]) -> None:
    assert field_docs(kind).keys() == {field.name for field in attrs.fields(kind)}


def test_the_environment_stands_above_the_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, made: Path
) -> None:
    """Fields of tables too. What an orchestrator makes for a service of that name is none of ours."""
    monkeypatch.setenv("MULTIRAFT_LISTEN", "127.0.0.1:7009")
    monkeypatch.setenv("MULTIRAFT_KV_GROUPS", "3")
    monkeypatch.setenv("MULTIRAFT_PORT_7001_TCP", "tcp://10.0.0.1:7001")
    monkeypatch.setenv("MULTIRAFT_ADMIN_TOKEN", "0123456789abcdef")
    status, out, _ = run(capsys, "config", "show", made)
    assert status == 0
    assert "127.0.0.1:7009" in out
    assert "0123456789abcdef" not in out
    assert re.search(r"^  kv\.groups +3$", out, re.MULTILINE)
    monkeypatch.setenv("MULTIRAFT_KV_REDIS", "127.0.0.1:6379")
    monkeypatch.setenv("MULTIRAFT_KV_REDIS_PASSWORD", "a secret")
    status, out, _ = run(capsys, "config", "show", made, "--json")
    assert json.loads(out)["kv"]["redis_password"] == "(not shown)"
    monkeypatch.setenv("MULTIRAFT_KV_GROUPS", "many")
    status, out, error = run(capsys, "config", "check", made)
    assert (status, out) == (2, "")
    assert "kv.groups: 'many' is not an integer" in error


def test_an_address_of_another_machine_is_noted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, made: Path
) -> None:
    """192.0.2.0/24 is for documentation (RFC 5737): nobody has one of it."""
    monkeypatch.setenv("MULTIRAFT_LISTEN", "192.0.2.1:7001")
    monkeypatch.setenv("MULTIRAFT_KV_REDIS", "localhost:6379")
    status, out, _ = run(capsys, "config", "check", made)
    fine, *notes = out.splitlines()
    assert (status, fine) == (0, f"{made} has no mistake in it")
    assert [note.split()[:2] for note in notes] == [["note:", "listen:"]]
    monkeypatch.setenv("MULTIRAFT_LISTEN", "0.0.0.0:7001")
    monkeypatch.setenv("MULTIRAFT_ADVERTISE", "192.0.2.1:7001")
    assert run(capsys, "config", "check", made)[1] == f"{made} is fine\n"


def test_a_misspelled_variable_is_noted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, made: Path
) -> None:
    """Those that Kubernetes makes for services of that name are not."""
    monkeypatch.setenv("MULTIRAFT_LISTEN", "127.0.0.1:7001")
    for name in (
        "PORT",
        "SERVICE_HOST",
        "KV_PORT",
        "KV_SERVICE_PORT_HTTP",
        "LISTEN_PORT",
        "TOKEN_FILE",
        "HOST",
    ):
        monkeypatch.setenv(f"MULTIRAFT_{name}", "x")
    assert run(capsys, "config", "check", made)[1] == f"{made} is fine\n"
    monkeypatch.setenv("MULTIRAFT_PEERS", "x")
    assert "did you mean MULTIRAFT_KV_PEERS?" in run(capsys, "config", "check", made)[1]


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_a_certificate_that_others_would_refuse_is_noted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, made: Path
) -> None:
    monkeypatch.setenv("MULTIRAFT_LISTEN", "127.0.0.1:7001")
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout a.key -out a.pem"
    subprocess.run(
        [*command.split(), "-addext", "subjectAltName=IP:10.0.0.1"],
        cwd=made.parent,
        check=True,
        capture_output=True,
    )
    with made.open("a") as file:
        file.write('\n[tls]\ncert = "a.pem"\nkey = "a.key"\nca = "a.pem"\n')
    status, out, _ = run(capsys, "config", "check", made)
    assert (status, out.splitlines()[1:]) == (
        0,
        ["note: tls.cert: it is not for '127.0.0.1', so other hosts would refuse this one"],
    )


def test_a_list_without_this_host_is_noted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, made: Path
) -> None:
    monkeypatch.setenv("MULTIRAFT_LISTEN", "127.0.0.1:7001")
    monkeypatch.setenv("MULTIRAFT_KV_PEERS", '["127.0.0.1:7002", "127.0.0.1:7003"]')
    assert "kv.peers does not include this host, 127.0.0.1:7001" in run(capsys, "config", "check", made)[1]
    monkeypatch.setenv("MULTIRAFT_KV_PEERS", '["127.0.0.1:7001", "127.0.0.1:7003"]')
    assert run(capsys, "config", "check", made)[1] == f"{made} is fine\n"


def test_files_that_are_not_here_are_noted(capsys: pytest.CaptureFixture[str], made: Path) -> None:
    """A host would end with the same words."""
    text = made.read_text().replace("/var/lib/multiraft", f"{made}/data").replace("10.0.0.1", "127.0.0.1")
    text = text.replace("# admin_token_file =", 'admin_token_file = "token"')
    made.write_text(f'{text}\n[tls]\ncert = "a.pem"\nkey = "b.pem"\nca = "c.pem"\n')
    status, out, _ = run(capsys, "config", "check", made)
    folder = made.parent
    why = "so a host would not start here"
    assert (status, out.splitlines()[1:]) == (
        0,
        [
            f"note: admin_token_file: cannot read {folder}/token: No such file or directory, {why}",
            f"note: tls.cert: cannot read {folder}/a.pem: No such file or directory, {why}",
            f"note: data_dir: {made} is not a directory, {why}",
        ],
    )


def test_a_file_that_is_wrong(capsys: pytest.CaptureFixture[str], made: Path) -> None:
    with made.open("a") as file:
        file.write('\n[tls]\ncert = "a"\n')
    status, _, error = run(capsys, "config", "check", made)
    assert status == 2
    assert "tls.key" in error


def test_a_closed_admin_api_is_warned_of(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, made: Path
) -> None:
    monkeypatch.setenv("MULTIRAFT_LISTEN", "127.0.0.1:7001")
    monkeypatch.setenv("MULTIRAFT_HTTP", "0.0.0.0:8001")
    assert "admin API" not in run(capsys, "config", "check", made)[1]
    made.write_text(made.read_text().replace('secret_file = "secret"', ""))
    monkeypatch.setenv("MULTIRAFT_KV_HTTP_TOKEN", "y" * 32)
    status, out, _ = run(capsys, "config", "check", made)
    assert status == 0
    assert "the admin API needs secret_file" in out
    monkeypatch.setenv("MULTIRAFT_ADMIN_TOKEN", "x" * 32)
    assert "admin API needs" not in run(capsys, "config", "check", made)[1]


@pytest.mark.parametrize("size", ["0", "-1", "1G", "much"])
def test_a_wrong_cache_size_is_refused(capsys, monkeypatch, made, size):
    monkeypatch.setenv("MULTIRAFT_KV_ROCKSDB_CACHE_BYTES", size)
    status, _, error = run(capsys, "config", "check", made)
    assert (status, "kv.rocksdb_cache_bytes" in error) == (2, True)
