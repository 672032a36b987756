"""What docs/deploy has for systemd and containers says what a host understands."""

from __future__ import annotations

import os
import re
import shutil
import ssl
import subprocess
import textwrap
from pathlib import Path

import pytest

from multiraft import load_config
from multiraft.cli import main
from multiraft.kv.config import load_serve_config
from multiraft.transport.tls import load_tls, own_fault

DEPLOY = Path(__file__).parents[2] / "docs" / "deploy"


def test_the_container_is_told_the_rest_by_variables(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those of the example in the Containerfile."""
    given = dict(re.findall(r"-e (MULTIRAFT_\w+)='?([^' ]+)'?", (DEPLOY / "Containerfile").read_text()))
    assert given.keys() == {"MULTIRAFT_ADVERTISE", "MULTIRAFT_KV_PEERS"}
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    assert main.run(["config", "show", str(DEPLOY / "host.toml"), "--json"]) == 0
    assert '"advertise": "10.0.0.1:7001"' in (shown := capsys.readouterr().out)
    assert '"secret_file": "/run/secrets/multiraft"' in shown
    assert main.run(["config", "check", str(DEPLOY / "host.toml")]) == 0


def test_no_recipe_is_insecure() -> None:
    assert [each.name for each in DEPLOY.iterdir() if "insecure" in each.read_text().lower()] == []


@pytest.mark.parametrize(
    ("pod", "said"),
    [
        ("multiraft-0", "KV_PEERS"),
        ("multiraft-2", "KV_PEERS"),
        ("multiraft-3", "KV_JOIN"),
        ("multiraft-12", "KV_JOIN"),
    ],
)
def test_pods_begin_a_cluster_or_join_it(pod: str, said: str) -> None:
    """What each of them is told, by the script in the file; a host would start with it."""
    text = (DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8")
    found = re.search(r"- \|\n((?: {14}.*\n)+)", text)
    assert found is not None
    script, start = textwrap.dedent(found[1]).rsplit("exec multiraft serve --config ", 1)
    assert start.strip() == "/etc/multiraft/host.toml", "as in the container"
    done = subprocess.run(
        ["sh", "-ec", f"{script}env"],
        env={"HOSTNAME": pod, "PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=True,
    )
    told = dict(line.split("=", 1) for line in done.stdout.splitlines())
    assert told.keys() & {"MULTIRAFT_KV_PEERS", "MULTIRAFT_KV_JOIN"} == {f"MULTIRAFT_{said}"}
    config = load_serve_config(str(DEPLOY / "host.toml"), told)
    assert config.host.advertise == f"{pod}.multiraft:7001"


def test_pods_have_the_secret_and_a_probe_port() -> None:
    text = (DEPLOY / "kubernetes.yaml").read_text()
    variables = dict(re.findall(r"name: (MULTIRAFT_\w+), value: (.*)}", text))
    config = load_serve_config(DEPLOY / "host.toml", variables | {"MULTIRAFT_ADVERTISE": "pod:7001"})
    (mounted,) = re.findall(r"name: secret, mountPath: ([\w/]+)", text)
    assert config.host.secret_file == f"{mounted}/{re.findall(r'--from-file=(.*)', text)[0]}"
    ports = dict(re.findall(r"name: (\w+), containerPort: (\d+)", text))
    probed = [f"0.0.0.0:{ports[name]}" for name in re.findall(r"httpGet: .*port: (\w+)", text)]
    assert probed == [config.host.probe_http] * 3
    assert config.redis is not None
    assert config.redis.address == f"0.0.0.0:{ports['redis']}"
    for kind in ("name: multiraft-store", "kind: NetworkPolicy"):
        assert f"port: {ports['redis']}" in next(each for each in text.split("---") if kind in each)


@pytest.mark.parametrize("recipe", [DEPLOY / "Containerfile", DEPLOY.parent / "deploy.md"])
def test_recipes_install_lua(recipe: Path) -> None:
    steps = re.findall(r"pip (?:install|wheel) (?!--no-deps \.`).*", recipe.read_text())
    assert steps
    assert all("[scripts]" in step for step in steps)


def test_the_user_of_the_image_may_write_the_volume_of_a_pod() -> None:
    """And is a number, or Kubernetes refuses it under `runAsNonRoot`."""
    user = re.search(r"^USER (\d+):(\d+)$", (DEPLOY / "Containerfile").read_text(), re.MULTILINE)
    group = re.search(r"fsGroup: (\d+)", (DEPLOY / "kubernetes.yaml").read_text())
    assert user is not None
    assert group is not None
    assert user[2] == group[1]


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_certificates_of_the_page_will_do(tmp_path: Path) -> None:
    page = (DEPLOY.parent / "security.md").read_text(encoding="utf-8")
    commands, settings = re.search(r"```sh\n(openssl.*?)```\n\n```toml\n(.*?)```", page, re.DOTALL).groups()  # type: ignore[union-attr]  # it is there
    subprocess.run(["sh", "-ec", commands], cwd=tmp_path, capture_output=True, check=True)
    (tmp_path / "host.toml").write_text(f'data_dir = "data"\nlisten = "10.0.0.1:7001"\n{settings}')
    config = load_config(tmp_path / "host.toml")
    assert config.tls is not None
    tls = load_tls(config.tls)
    for context in (tls.client, tls.server):
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on
    assert own_fault(tls, "10.0.0.1") is None


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_the_unit_is_one(tmp_path: Path) -> None:
    """With a command that is there, as the package is not installed for all."""
    unit = (DEPLOY / "multiraft.service").read_text().replace("/usr/local/bin/multiraft", "/bin/true")
    (tmp_path / "multiraft.service").write_text(unit)
    done = subprocess.run(
        ["systemd-analyze", "verify", tmp_path / "multiraft.service"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
