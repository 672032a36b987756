"""`multiraft serve --hosts N`: what each process is told, and all of them at work."""

from __future__ import annotations

import json
import math
import os
import re
import signal
import socket
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from multiraft.cli import many, serve
from multiraft.cli.exits import REMOVED
from multiraft.cli.many import command_of
from multiraft.cli.ports import free_ports, reserve
from multiraft.cluster.bootstrap import dismissal
from multiraft.cluster.bootstrap.dismissal import Dismissed
from multiraft.config import setting_of
from multiraft.errors import AddressInUse, ConfigError, MultiraftError
from multiraft.kv import serve as kv_serve
from multiraft.kv.config import KvTable
from multiraft.kv.stopping import Stopping
from multiraft.runtime.cgroups import cpu_quota
from tests.cli.helpers import command_line
from tests.kv.hosts import config, free_addresses
from tests.kv.redis.servers import Client, until

HERE = "127.0.0.1:0"
OPTIONS: dict[str, Any] = dict.fromkeys(
    ("advertise", "redis", "redis_password_file", "cluster_id", "zone", "machine", "capacity", "groups")
) | {
    "listen": "10.0.0.1:7001",
    "http": "10.0.0.1:8001",
    "data_dir": "data/",
    "peers": "10.0.0.1:7001,10.0.0.2:7001",
    "join": None,
    "sample": None,
    "settings": {"pre_vote": True, "tick_interval_s": 0.05},
}


def test_ports_and_folders_are_counted_up() -> None:
    first, second = (command_of(place, OPTIONS) for place in (0, 1))
    settings = ["--set=pre_vote=true", "--set=tick_interval_s=0.05"]
    ports = ["--listen=10.0.0.1:7001", "--http=10.0.0.1:8002", "--shared-http=10.0.0.1:8001"]
    assert first == [*ports, "--data-dir=data/", "--peers=10.0.0.1:7001,10.0.0.2:7001", *settings]
    ports = ["--listen=10.0.0.1:7002", "--http=10.0.0.1:8003", "--shared-http=10.0.0.1:8001"]
    assert second == [*ports, "--data-dir=data-2", "--join=10.0.0.1:7001", *settings]
    assert '--set=probe_http="a:9002"' in command_of(1, OPTIONS | {"probe_http": "a:9001"})
    assert "--http-advertise=a:9003" in command_of(1, OPTIONS | {"http_advertise": "a:9001"})
    assert "--http-advertise=a:0" in command_of(1, OPTIONS | {"http_advertise": "a:0"})
    joining = OPTIONS | {"peers": None, "join": "10.0.0.9:7001", "advertise": "a.example:7001"}
    assert "--join=10.0.0.9:7001" in command_of(0, joining)
    assert "--join=a.example:7001,10.0.0.9:7001" in command_of(1, joining)
    for field, address in (("listen", "10.0.0.1:0"), ("http", "10.0.0.1:65535")):
        with pytest.raises(ConfigError, match=f"{field}: .* ports are counted up"):
            command_of(1, OPTIONS | {field: address})


def test_settings_reach_each_process_as_they_are() -> None:
    settings = {"tls": {"cert": "a b.pem", "key": 'ä"', "ca": "c"}, "cluster_id": "123"}
    told = [each.split("=", 2)[1:] for each in command_of(1, OPTIONS | {"settings": settings})[-2:]]
    assert {name: setting_of(text) for name, text in told} == settings
    assert not any("--set" in each for each in command_of(1, OPTIONS | {"settings": {"data_dir": "data/"}}))


def test_options_stand_above_variables_and_these_above_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "host.toml"
    path.write_text('listen = "a:1"\nhttp = "a:2"\ndata_dir = "d"\n[kv]\npeers = ["a:1"]\nzone = "east"\n')
    for name, value in (
        ("HTTP", "b:2"),
        ("LISTEN", "b:1"),
        *((f"TLS_{n}", n) for n in ("CERT", "KEY", "CA")),
    ):
        monkeypatch.setenv(f"MULTIRAFT_{name}", value)
    options: dict[str, Any] = {"listen": "c:1", "join": "z:1", "peers": None, "settings": {}}
    found = serve._wanted(str(path), options)
    assert (found.host.listen, found.host.http, found.host.data_dir) == ("c:1", "b:2", str(tmp_path / "d"))
    assert (found.join, found.peers, found.site.zone) == (["z:1"], (), "east")
    assert serve._wanted(None, options | {"data_dir": "d"}).host.tls is not None, "also without a file"


async def test_a_process_that_has_lasted_is_started_again_whatever_befalls_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Others of its machine would else end with it."""
    started, start = [], trio.lowlevel.open_process

    async def remember(*given: Any, **more: Any) -> trio.Process:
        started.append(await start(*given, **more))
        return started[-1]

    async def kill(count: int) -> None:
        while len(started) < count:  # noqa: ASYNC110 - another task starts them
            await trio.sleep(0.01)
        started[-1].kill()

    monkeypatch.setattr(trio.lowlevel, "open_process", remember)
    monkeypatch.setattr(many, "AGAIN_S", 0.01)
    command = [f"--listen={HERE}", f"--http={HERE}", f"--data-dir={tmp_path}"]
    monkeypatch.setattr(many, "SOON_S", 0)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(many.keep, command, lambda: True, set())
            await kill(1)
            while len(started) < 2:  # noqa: ASYNC110 - as above
                await trio.sleep(0.01)
            monkeypatch.setattr(many, "SOON_S", 1000)
            for count in range(2, 5):
                await kill(count)
            nursery.cancel_scope.cancel()
        assert ["--shares-late" in str(each.args) for each in started[:2]] == [False, True]
        with pytest.raises(ExceptionGroup) as told:  # noqa: PT012 - one that ends at its first start
            async with trio.open_nursery() as nursery:
                nursery.start_soon(many.keep, command, lambda: True, set())
                await kill(len(started) + 1)
        assert told.group_contains(MultiraftError, match="ended with status")


def test_hosts_that_ran_here_before_are_not_left_out_without_a_word(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(many, "cores", lambda: 2)
    data_dir = str(tmp_path / "data")
    assert many.count_for("auto", data_dir) == 2
    (tmp_path / "data-4").mkdir()
    with capture_logs() as logs:
        assert (many.count_for("auto", data_dir), many.count_for(4, data_dir), logs) == (4, 4, [])
        assert many.count_for(3, data_dir) == 3
    assert [each["folders"] for each in logs] == [f"{data_dir}-4"]


async def test_a_host_that_cannot_start_again_ends_the_others_only_if_none_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its disk may be bad."""
    ends: list[bool] = []

    async def keep(_: list[str], ends_all: Callable[[], bool], __: object) -> None:
        ends.append(ends_all())
        await trio.sleep_forever()

    monkeypatch.setattr(many, "keep", keep)
    for folders, expected in (((), [True, True]), (("data", "data-2"), [False, True])):
        for name in folders:
            (tmp_path / name).mkdir()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(many.serve_many, 2, OPTIONS | {"data_dir": str(tmp_path / "data")}, [])
            while len(ends) < 2:  # noqa: ASYNC110 - another task starts them
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        assert ends == expected
        ends.clear()


@asynccontextmanager
async def stubborn(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[trio.Process]]:
    """`serve_many` with two processes that SIGTERM does not end."""
    started, start = list[trio.Process](), trio.lowlevel.open_process

    async def instead(_: list[str], **more: Any) -> trio.Process:
        process = await start(["sh", "-c", "trap '' TERM; echo; read _"], stdout=subprocess.PIPE, **more)
        assert process.stdout is not None
        async with process.stdout:
            await process.stdout.receive_some()
        started.append(process)
        return process

    monkeypatch.setattr(trio.lowlevel, "open_process", instead)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(many.serve_many, 2, OPTIONS | {"data_dir": str(folder / "data")}, [])
        try:
            while len(started) < 2:  # noqa: ASYNC110 - another task starts them
                await trio.sleep(0.01)
            yield started
        finally:
            nursery.cancel_scope.cancel()
            for process in started:
                process.kill()


async def test_under_nohup_the_hosts_outlive_the_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        async with stubborn(tmp_path, monkeypatch):
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


async def test_a_second_signal_ends_all_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with trio.fail_after(60), capture_logs() as logs:
        async with stubborn(tmp_path, monkeypatch) as started:
            signal.raise_signal(signal.SIGINT)
            while not logs:  # noqa: ASYNC110 - another task hears it
                await trio.sleep(0.01)
            signal.raise_signal(signal.SIGINT)
            assert [await each.wait() for each in started] == [-signal.SIGKILL] * 2


@pytest.mark.parametrize("has_parent", [False, True])
async def test_a_host_that_systemd_and_its_parent_both_stop_does_so_in_order(has_parent: bool) -> None:
    stopping = Stopping(drain_s=10, once=has_parent)
    stopping.up = True
    with stopping.listening():
        for _ in range(2):
            signal.raise_signal(signal.SIGTERM)
            await trio.testing.wait_all_tasks_blocked()
    assert (stopping.asked.is_set(), stopping.scope.cancel_called) == (True, not has_parent)


@pytest.mark.parametrize("taken", ["listen", "http", "redis"])
def test_no_process_starts_where_another_store_has_a_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, taken: str
) -> None:
    """They would join that store, or get a part of its clients."""
    ports = dict(zip(("listen", "http", "redis"), free_ports(3), strict=True))
    given = [f"--{name}=127.0.0.1:{port}" for name, port in ports.items()]
    monkeypatch.setattr(many, "keep", None)
    monkeypatch.setattr(serve, "log_to_stderr", lambda *_, **__: None)
    with (
        socket.create_server(("127.0.0.1", ports[taken]), reuse_port=True),
        pytest.raises(AddressInUse, match=f"{taken}: cannot listen"),
    ):
        serve.command.main(["--hosts=2", f"--data-dir={tmp_path}/data", *given], standalone_mode=False)


def test_no_folder_is_made_beside_the_volume(tmp_path: Path) -> None:
    """In a container it would be lost with that, and the majority of each group with it."""
    (tmp_path / "data").symlink_to("/proc")  # another file system
    with pytest.raises(ConfigError, match="data-2 would be created outside"):
        many.check_folders(2, f"{tmp_path}/data/")
    (tmp_path / "data-2").mkdir()
    many.check_folders(2, f"{tmp_path}/data/")
    many.check_folders(3, f"{tmp_path}/data-2")
    many.check_folders(3, f"{tmp_path}/not/there")


async def test_a_host_that_is_started_again_leaves_clients_to_the_others_until_it_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (shared,) = free_addresses(1)
    refused: list[bool] = []

    def while_it_starts(_: object) -> None:
        with socket.socket() as probe:
            refused.append(probe.connect_ex(("127.0.0.1", int(shared.partition(":")[2]))) != 0)

    monkeypatch.setattr("multiraft.cluster.bootstrap.node.check_kept", while_it_starts)
    for again in (False, True):
        async with (
            kv_serve.open_kv(config(tmp_path), shared_http=shared, shares_late=again),
            httpx.AsyncClient(verify=False, trust_env=False) as client,
        ):
            assert (await client.get(f"http://{shared}/health")).status_code == 200
    assert refused == [False, True], "at the first start nobody else would answer probes"


async def test_a_host_that_was_removed_leaves_the_shared_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its table stays as it was, and it would tell probes that the machine is not ready."""
    monkeypatch.setattr(kv_serve, "REMOVAL_S", 0.01)
    with trio.fail_after(60), pytest.RaisesGroup(Dismissed):
        async with trio.open_nursery() as nursery:
            served = await nursery.start(partial(kv_serve.serve_kv, config(tmp_path), shared_http=HERE))
            served.host.dismissed = "it was removed"


def test_a_process_tells_its_parent_that_it_was_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dismissal, "_removal", lambda _: "it was removed")
    monkeypatch.setattr(serve, "log_to_stderr", lambda *_, **__: None)
    given = [f"--listen={HERE}", f"--http={HERE}", f"--data-dir={tmp_path}"]
    assert serve.command.main([*given, f"--shared-http={HERE}"], standalone_mode=False) == REMOVED
    with pytest.raises(ConfigError, match="it was removed"):
        serve.command.main(given, standalone_mode=False)


async def test_hosts_that_were_removed_stay_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start = trio.lowlevel.open_process
    monkeypatch.setattr(
        trio.lowlevel, "open_process", lambda _, **more: start(["sh", "-c", f"exit {REMOVED}"], **more)
    )
    with trio.fail_after(60), capture_logs() as logs, pytest.raises(MultiraftError, match="all 2 hosts here"):
        await many.serve_many(2, OPTIONS | {"data_dir": str(tmp_path / "data")}, [])
    assert sorted(each["folder"] for each in logs) == [f"{tmp_path}/data", f"{tmp_path}/data-2"]
    assert "stays stopped" in logs[0]["event"]


@pytest.mark.waits
@pytest.mark.slow
def test_two_processes_share_a_port_and_end_together(tmp_path: Path) -> None:
    while not reserve(1 + (base := free_ports(1)[0])):
        pass
    while not (reserve(1 + (shared := free_ports(1)[0])) and reserve(2 + shared)):
        pass
    listen, http = f"127.0.0.1:{base}", f"127.0.0.1:{shared}"
    path = tmp_path / "host.toml"
    path.write_text(
        f'listen = "{listen}"\ndata_dir = "data"\n[kv]\nhosts = 2\ngroups = 2\npeers = ["{listen}"]\n'
    )
    arguments = ("--config", path, "--http", http, "--redis", f"127.0.0.1:{(redis := free_ports(1)[0])}")
    command = command_line("serve", *arguments, "--set", "tick_interval_s=0.05")
    log = tmp_path / "log"
    with log.open("w") as stderr, subprocess.Popen(command, stderr=stderr) as process:
        try:
            answered: Counter[int] = Counter()
            end = time.monotonic() + 180
            while len(answered) < 2:
                assert time.monotonic() < end
                assert process.poll() is None
                try:
                    found = httpx.get(f"http://{http}/admin/cluster", timeout=20, verify=False)
                except httpx.TransportError:
                    time.sleep(0.1)
                    continue
                if found.status_code == 200:
                    answered[json.loads(found.text)["host"]] += 1
                time.sleep(0.1)
            look_like_one_server(base, shared, redis)
            os.kill(process.pid, signal.SIGTERM)
            assert process.wait(timeout=60) == 0
            assert "stopping all hosts" in log.read_text()
        finally:
            process.kill()


def look_like_one_server(listen: int, http: int, redis: int) -> None:
    def get(path: str, port: int = http) -> httpx.Response:
        return httpx.get(f"http://127.0.0.1:{port}{path}", timeout=60, verify=False, trust_env=False)

    def one_client_each() -> dict[int, Client]:
        found: dict[int, Client] = {}

        def connect() -> bool:
            with suppress(ConnectionError, EOFError):
                client = Client(redis)
                found[int(re.findall(rb"process_id:(\d+)", client("INFO"))[0])] = client
            return len(found) == 2

        until(connect)
        until(lambda: get("/ready").is_success)
        return found

    (_, one), (pid, other) = one_client_each().items()
    expected = {f"127.0.0.1:{listen}", f"127.0.0.1:{listen + 1}"}
    until(
        lambda: {*re.findall(r'multiraft_groups_stopped{process="(.*)"}', get("/metrics").text)} == expected
    )
    assert "process=" not in get("/metrics", http + 1).text
    digest = other("SCRIPT", "LOAD", "return 7")
    os.kill(pid, signal.SIGTERM)
    with pytest.raises((EOFError, ConnectionError)):
        other.receive()
    assert one("EVALSHA", digest, 0) == 7
    clients = one_client_each().values()
    assert [each("SCRIPT", "EXISTS", digest, "0") for each in clients] == [[1, 0]] * 2
    assert [each("EVALSHA", digest, 0) for each in clients] == [7, 7]
    one("SCRIPT", "FLUSH")
    assert all(str(each("EVALSHA", digest, 0)).startswith("NOSCRIPT") for each in clients)


async def test_a_machine_is_ready_when_all_its_remaining_hosts_are(tmp_path: Path) -> None:
    own, absent, shared = free_addresses(3)
    siblings = [own, absent]
    async with (
        kv_serve.open_kv(config(tmp_path, listen=own), shared_http=shared, siblings=siblings) as served,
        httpx.AsyncClient(verify=False, trust_env=False, timeout=60) as client,
    ):
        while not (await client.get(f"http://{served.http}/ready")).is_success:  # noqa: ASYNC110 - a probe
            await trio.sleep(0.02)
        ready = await client.get(f"http://{shared}/ready")
        assert ready.status_code == 503
        assert ready.json()["reasons"] == [f"{absent}: it is starting or does not answer"]
        page = await client.get(
            f"http://{shared}/metrics", headers={"Accept": "application/openmetrics-text"}
        )
        assert f'multiraft_process_up{{process="{absent}"}} 0' in page.text
        siblings.remove(absent)
        assert (await client.get(f"http://{shared}/ready")).is_success


@pytest.mark.parametrize(
    ("cgroups", "files", "quota"),
    [
        ("", {}, math.inf),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("0::/", {"cpu.max": "250000 100000"}, 2.5),
        ("0::/a/b", {"a/cpu.max": "200000 100000", "a/b/cpu.max": "400000 100000"}, 2),
        (
            "3:cpu,cpuacct:/docker/1\n0::/",
            {"cpu/cpu.cfs_quota_us": "50", "cpu/cpu.cfs_period_us": "100"},
            0.5,
        ),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, math.inf),
    ],
)
def test_cpu_quotas_are_found(tmp_path: Path, cgroups: str, files: dict[str, str], quota: float) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cpu_quota(cgroups, tmp_path) == quota


@pytest.mark.parametrize("hosts", [0, 65, True, "all", 2.0, [2]])
def test_a_wrong_number_of_hosts_is_refused(hosts: Any) -> None:
    with pytest.raises(ConfigError, match=r"kv\.hosts"):
        KvTable(hosts=hosts)
