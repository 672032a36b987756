"""`demo` and `bench`, as users run them: host processes, sockets, files."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import httpx
import pytest
import trio

from multiraft.cli.children import ChildFailed
from multiraft.cli.deadline import TookTooLong
from multiraft.cli.demo import redis_door
from multiraft.cli.demo.changes import Changes
from multiraft.cli.demo.cluster import open_cluster
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.run import start_load
from multiraft.cli.scratch import MEMORY_FILE_SYSTEMS, file_system_type
from tests.cli.benchmarks import bench_until
from tests.cli.helpers import ROOT, assert_one_clear_line, command_line, multiraft
from tests.processes.children import Child, Executed
from tests.processes.forked import Command

KEYS = {
    "build",
    "mode",
    "hosts",
    "groups",
    "payload",
    "inflight",
    "seconds",
    "operations",
    "failed",
    "per_second",
    "latency_ms",
    "cpu_us_per_operation",
    "cpu_percent_per_host",
    "rss_mib_per_host",
    "log_mib_per_host",
    "fdatasync_per_second",
}
IF_SLOW = {"rate_missed", "unfinished", "warnings"}


def processes_in(folder: Path) -> list[int]:
    """Processes whose command line or open files name `folder`."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            try:
                links = [os.readlink(link) for link in (entry / "fd").iterdir()]
                named = str(folder) in (entry / "cmdline").read_bytes().decode(errors="replace")
            except OSError:
                continue  # it is gone, or not ours
            if named or any(str(folder) in link for link in links):
                found.append(int(entry.name))
    return found


def wait_gone(folder: Path, seconds: float = 60.0) -> None:
    end = time.monotonic() + seconds
    while processes_in(folder):
        assert time.monotonic() < end, f"still there: {processes_in(folder)}"
        time.sleep(0.05)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A folder on a disk: where temporary ones are in memory, one beside this file."""
    if file_system_type(str(tmp_path)) not in MEMORY_FILE_SYSTEMS:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="tmp-", dir=Path(__file__).parent) as folder:
        yield Path(folder)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["write", "callback-write", "read", "lease-read", "mixed", "idle"])
def test_bench_prints_the_promised_object(disk: Path, mode: str) -> None:
    """Every mode, few groups: the keys of the object, and figures that fit together."""
    writes = mode in {"write", "callback-write", "mixed"}

    def is_enough(found):
        # Without writes, a slow host may still be syncing its last election.
        has_worked = mode == "idle" or (found["operations"] > 100 and found["latency_ms"]["p50"])
        return has_worked and (writes or found["fdatasync_per_second"] == 0)

    load = ("--groups", 5, "--inflight", 16, "--warmup", 0.1, "--set", "election_ticks=100")
    result = bench_until(is_enough, *load, "--mode", mode, "--data-dir", disk)
    found = result.last_object()
    assert found.keys() == KEYS
    assert found["mode"] == mode
    assert (found["hosts"], found["groups"], found["payload"]) == (3, 5, 16)
    assert found["seconds"] >= 0.5
    assert len(found["cpu_percent_per_host"]) == len(found["rss_mib_per_host"]) == 3
    assert all(10 < each < 1000 for each in found["rss_mib_per_host"])
    if mode == "idle":
        assert found["operations"] == 0
        assert found["cpu_us_per_operation"] is None
    else:
        # Each host has its own window, and `seconds` is the longest.
        assert 0.99 / found["seconds"] <= found["per_second"] / found["operations"] <= 1.01 / 0.5
        latency = found["latency_ms"]
        assert 0 < latency["p50"] <= latency["p99"] <= latency["max"]
        assert found["cpu_us_per_operation"] > 0
    assert (found["fdatasync_per_second"] > 0) == writes
    assert result.error == "", "silent in a pipe"
    assert list(disk.iterdir()) == []
    wait_gone(disk)


@pytest.mark.slow
@pytest.mark.parametrize("where", [[], ["--forwarded"]])
def test_bench_starts_writes_at_random_moments(disk: Path, where: list[str]) -> None:
    """No more than were asked for; they are all applied."""
    began = time.monotonic()
    load = ("--groups", 4, "--rate", 200, "--warmup", 0, *where, "--data-dir", disk)
    found = bench_until(lambda found: found["operations"] > 50, *load).last_object()
    assert found.keys() - IF_SLOW == KEYS | {"rate"} | ({"forwarded"} if where else set())
    assert found["operations"] < 2 * 200 * (time.monotonic() - began)
    assert found["latency_ms"]["p50"] > 0


@pytest.mark.parametrize(("forwarded", "rates"), [(False, [100, 50, 50]), (True, [50, 75, 75])])
@pytest.mark.usefixtures("autojump_clock")
async def test_the_hosts_of_a_bench_share_its_rate(forwarded, rates):
    hosts = [AsyncMock() for _ in rates]
    plan = Plan("write", 3, 4, 16, 8, 1, 0, {}, rate=200, forwarded=forwarded)
    await start_load(plan, hosts, [[1, 4], [2], [3]])
    assert [host.ask.call_args.args[0]["rate"] for host in hosts] == rates


@pytest.mark.slow
def test_bench_says_what_it_measured(disk: Path) -> None:
    """Without `--json`: a summary for people."""
    load = ("--hosts", 1, "--groups", 2, "--inflight", 4, "--warmup", 0, "--data-dir", disk)
    for seconds in (0.5, 2, 8, 32):  # until it has done something
        result = multiraft("bench", *load, "--seconds", seconds, timeout_s=200)
        assert result.status == 0, result
        if "µs per operation" in result.out:
            break
    assert "operations/s" in result.out
    assert re.search(r"log per host +64 MiB", result.out)
    assert "µs per operation" in result.out


@pytest.mark.waits
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_demo_verifies_every_acknowledged_write(disk: Path) -> None:
    """Hosts come, die and leave meanwhile, and the last line says that all is there."""
    result = multiraft("demo", "--groups", 4, "--data-dir", disk, timeout_s=890)
    assert result.status == 0, result
    last = re.fullmatch(r"verified (\d+) of (\d+) acknowledged writes", result.out.splitlines()[-1])
    assert last is not None
    assert last[1] == last[2]
    assert int(last[1]) > 30_000
    assert "SIGKILL" in result.out
    assert "fully replicated" in result.out
    assert "was drained and removed" in result.out
    assert result.error == "", "silent in a pipe"
    assert list(disk.iterdir()) == []
    wait_gone(disk)


@pytest.mark.slow
def test_on_a_terminal_the_demo_names_a_page_that_is_there(disk: Path) -> None:
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "multiraft", "demo", "--data-dir", str(disk)]
    terminal = {**os.environ, "TERM": "xterm", "COLUMNS": "120"}
    with (
        subprocess.Popen(command, stderr=theirs, cwd=ROOT, env=terminal) as process,
        open(ours, "rb", 0) as screen,
    ):
        os.close(theirs)
        try:
            shown = b""
            while (page := re.search(rb"http://127\.0\.0\.1:\d+/", shown)) is None:
                shown += screen.read(4096)
            assert "heat" in httpx.get(page[0].decode(), trust_env=False, timeout=60).text
        finally:
            process.kill()
    wait_gone(disk)


@pytest.mark.slow
@pytest.mark.release
async def test_who_waits_in_vain_for_a_cluster_is_told_how_it_is(disk: Path) -> None:
    async with open_cluster(str(disk), 2, begin=1) as cluster:
        await cluster.wait_leaders(1)
        await Changes(cluster).start(cluster.hosts[1:])
        for seconds in (1, 4, 16, 64):  # until the cluster has answered in time
            with pytest.raises(TookTooLong, match=f"waited {seconds} s for 5 ranges to be there") as raised:
                await Changes(cluster, timeout_s=seconds).divide(5, 1 << 30)
            if "there is" in str(raised.value):
                break
        raised.match("to be there: there is 1 group,")
        child = cluster.hosts[1].child
        assert child is not None
        child.process.kill()
        with pytest.raises(ChildFailed, match="host 2 ended with status -9"):
            await Changes(cluster).divide(5, 1 << 30)


async def test_a_host_that_says_nothing_is_not_waited_for_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_door, "ANSWER_S", 0.05)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        door = redis_door.RedisDoor(f"127.0.0.1:{listener.socket.getsockname()[1]}")
        assert await door.ask([(b"GET", b"key")]) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "number"), [("bench", signal.SIGINT), ("bench", signal.SIGTERM), ("demo", signal.SIGINT)]
)
def test_signal_leaves_no_process_and_no_folder(disk: Path, tmp_path_factory, name: str, number: int) -> None:
    """Ctrl-C while three hosts run: all of it is gone."""
    log = tmp_path_factory.mktemp("output") / "log"
    with _running(Command(_arguments(name, disk), log), disk) as command:
        command.signal(number)
        assert command.wait() == 128 + number, command.said(5)
    assert log.read_text() == ""
    assert processes_in(disk) == []
    assert list(disk.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["bench", "demo"])
def test_hosts_end_with_a_parent_that_is_killed(disk: Path, tmp_path_factory, name: str) -> None:
    """SIGKILL to the parent, which can clean up nothing: its hosts end by themselves."""
    log = tmp_path_factory.mktemp("output") / "log"
    with _running(Executed(command_line(*_arguments(name, disk)), log), disk) as command:
        command.kill()
    wait_gone(disk)


@pytest.mark.slow
def test_a_bench_host_ends_with_its_parent_whatever_it_is_doing(tmp_path: Path) -> None:
    """Also while it waits for a leader, of whom the others have none to offer: they ended first."""
    command = [sys.executable, "-m", "multiraft.cli.lab.bench_host"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def say(**line: object) -> None:
            assert process.stdin is not None
            process.stdin.write(json.dumps(line) + "\n")
            process.stdin.flush()

        say(data_dir=str(tmp_path / "host"), mode="write", payload=16, settings={})
        address = json.loads(process.stdout.readline())["address"]
        say(do="create", first=1, last=1, members=[address, "127.0.0.1:1", "127.0.0.1:2"])
        assert json.loads(process.stdout.readline()) == {"created": 1}
        say(do="leaders")
        process.stdin.close()
        try:
            assert process.wait(60) == 0
        finally:
            process.kill()
        assert process.stdout.read() == ""


@pytest.mark.slow
@pytest.mark.parametrize("said", ["", "{"])
def test_a_bench_host_that_is_told_nothing_does_nothing(said: str) -> None:
    command = [sys.executable, "-m", "multiraft.cli.lab.bench_host"]
    ended = subprocess.run(command, input=said, capture_output=True, text=True, cwd=ROOT, timeout=60)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "", "")


def _arguments(name: str, disk: Path) -> tuple[object, ...]:
    return name, "--groups", 5, *(("--seconds", 600) if name == "bench" else ()), "--data-dir", disk


@contextmanager
def _running(command: Child, disk: Path) -> Iterator[Child]:
    """Enters when the command's three hosts have written to their logs."""
    try:
        while len(list(disk.glob("*/host*/wal/*.wal"))) < 3:
            assert command.status is None, command.said(5)
            time.sleep(0.05)
        yield command
    finally:
        command.kill()


@pytest.mark.slow
def test_failure_of_a_host_process_is_one_clear_line(disk: Path) -> None:
    """What a host says of its failure is what the command says; the other hosts are gone, too."""
    result = multiraft("bench", "--groups", 2, "--data-dir", disk, "--set", "listen=192.0.2.1:1")
    assert_one_clear_line(result, "host 1", "192.0.2.1:1", status=1)
    assert list(disk.iterdir()) == []
    wait_gone(disk)
