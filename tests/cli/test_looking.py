"""`status`, `groups`, `group` and `wal`: looking at a host that runs, and at the log of one that does not."""

from __future__ import annotations

import http.server
import json
import os
import pty
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio

from multiraft import HostConfig, Member, open_host
from multiraft.cli import main
from multiraft.cli.ports import free_ports
from multiraft.kv.serve import open_kv
from tests.api.programs import Ledger
from tests.cli.helpers import ROOT, Result, command_line

SEGMENT_BYTES = 1 << 16


def config(folder: Path) -> HostConfig:
    return HostConfig(
        data_dir=folder / "data",
        listen="127.0.0.1:0",
        http="127.0.0.1:0",
        cluster_id="looked at",
        tick_interval_s=0.01,
        segment_bytes=SEGMENT_BYTES,
        drain_s=2.0,
    )


@asynccontextmanager
async def store(folder: Path) -> AsyncIterator[str]:
    """A host of the store with three groups, each led by it; its http address."""
    async with open_kv(config(folder), groups=3) as served:
        with trio.fail_after(10):
            for group in served.host.groups.values():
                await group.wait_leader()
                await group.read_barrier()
        yield served.http


async def run(capsys: pytest.CaptureFixture[str], *arguments: object) -> Result:
    """A command line beside a host that runs in this thread."""
    status = await trio.to_thread.run_sync(main.run, [str(each) for each in arguments])
    captured = capsys.readouterr()
    return Result(status, captured.out, captured.err)


@pytest.fixture
def web_server() -> Iterator[str]:
    """A web server with nothing but a page; its address."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'{"hello": "world"}')

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class's name
            """Nothing."""

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield f"127.0.0.1:{server.server_address[1]}"
    server.shutdown()
    thread.join()
    server.server_close()


async def test_status_of_a_host(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """For people and for programs."""
    async with store(tmp_path) as address:
        result = await run(capsys, "status", "--host", address)
        assert result.status == 0, result
        assert "of cluster looked at" in result.out
        assert "3; 3 led here" in result.out
        result = await run(capsys, "status", "--host", f"http://{address}/", "--json")
        assert result.last_object()["groups_total"] == 3


async def test_nobody_is_told_to_start_a_host_that_runs(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """It is silent as it and this one refuse each other: the reason is what has to be mended."""
    other = attrs.evolve(config(tmp_path / "other"), cluster_id="another", http=None)
    async with (
        open_host(config(tmp_path), lambda _: Ledger()) as host,
        open_host(other, lambda _: Ledger()) as stranger,
    ):
        await host.create_group(7, members=[Member(1, host.address), Member(2, stranger.address)])
        result = await run(capsys, "status", "--host", host.http_address)
        with trio.fail_after(10):
            while "start " in result.out:
                result = await run(capsys, "status", "--host", host.http_address)
        assert result.status == 4
        assert "a host of cluster 'another'" in result.out


async def test_a_host_that_others_do_not_reach_is_told_so(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """It reaches them, so they run: what it advertises is wrong."""
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    settings = attrs.evolve(config(tmp_path), advertise=nobody)
    async with (
        open_host(settings, lambda _: Ledger()) as host,
        open_host(attrs.evolve(config(tmp_path / "other"), http=None), lambda _: Ledger()) as other,
    ):
        for each in (host, other):
            await each.create_group(7, members=[Member(1, nobody), Member(2, other.address)])
        result = await run(capsys, "status", "--host", host.http_address)
        with trio.fail_after(20):
            while "start " in result.out:
                result = await run(capsys, "status", "--host", host.http_address)
        assert result.status == 4
        assert f"{other.address} is running but cannot reach this host at {nobody}" in result.out


async def test_a_host_that_hears_nobody_has_its_network_looked_after(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """It cannot tell the others' end from its own network's, which is more likely."""
    others = [f"127.0.0.1:{port}" for port in free_ports(2)]
    async with open_host(config(tmp_path), lambda _: Ledger()) as host:
        members = [Member(number, each) for number, each in enumerate([host.address, *others], 1)]
        await host.create_group(7, members=members)
        result = await run(capsys, "status", "--host", host.http_address)
    assert (
        "this host reaches no other: if they are running, check its network; otherwise start " in result.out
    )


async def test_a_host_that_may_be_out_of_reach_of_one_alone_is_not_replaced_at_once(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Others may hear it, and follow it. Then its groups have a leader, which this host does not know."""
    away = f"127.0.0.1:{free_ports(1)[0]}"
    async with (
        open_host(config(tmp_path), lambda _: Ledger()) as host,
        open_host(attrs.evolve(config(tmp_path / "other"), http=None), lambda _: Ledger()) as other,
    ):
        three = [Member(number, each) for number, each in enumerate([host.address, other.address, away], 1)]
        for each in (host, other):
            group = await each.create_group(7, members=three)
        await host.create_group(8, members=[three[0], three[2]])
        with trio.fail_after(10):
            await group.wait_leader()
            result = await run(capsys, "status", "--host", host.http_address)
            while (
                f"{other.address} unreachable" in result.out or "unreachable only from here" not in result.out
            ):
                result = await run(capsys, "status", "--host", host.http_address)
    assert f"check `multiraft status` on another host: {away} may lead these groups" in result.out


async def test_a_cluster_that_nobody_has_joined(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """It has a status, and gets settings when one is changed."""
    async with store(tmp_path) as address:
        result = await run(capsys, "cluster", "status", "--host", address)
        assert result.status == 0, result
        assert "replicas  leading" in result.out
        result = await run(capsys, "cluster", "pause", "--host", address)
        assert (result.status, "paused=true" in result.out) == (0, True), result


async def test_groups_of_a_host(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """A line for each; in a pipe no cell is cut."""
    async with store(tmp_path) as address:
        result = await run(capsys, "groups", "--host", address)
        assert result.status == 0, result
        assert len([line for line in result.out.splitlines() if "  leader  127.0.0.1:" in line]) == 3
        assert "…" not in result.out
        result = await run(capsys, "groups", "--host", address, "--json")
        assert [row["id"] for row in result.last_object()["groups"]] == [1, 2, 3]


async def test_one_group(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """The one that was asked for; one that is not there is a failure, not an empty answer."""
    async with store(tmp_path) as address:
        result = await run(capsys, "group", 2, "--host", address)
        assert result.status == 0, result
        assert f"group 2 on {address}" in result.out
        result = await run(capsys, "group", 2, "--host", address, "--json")
        assert result.last_object()["role"] == "leader"
        result = await run(capsys, "group", 4, "--host", address)
        assert (result.status, result.out) == (1, "")
        assert result.error == f"multiraft: error: group 4 is not on the host at {address}\n"


async def test_web_server_is_no_host(capsys: pytest.CaptureFixture[str], web_server: str) -> None:
    """Whatever it answers."""
    result = await run(capsys, "status", "--host", web_server)
    assert result.status == 1
    assert result.error.startswith(f"multiraft: error: {web_server} is not a multiraft host")


async def test_a_host_is_lost_while_it_tells_of_events(capsys: pytest.CaptureFixture[str]) -> None:
    """Its last event is no end like that of a host that closes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer() -> None:
            client, _ = listener.accept()
            with client:
                client.recv(1 << 16)
                event = b'{"event": "GroupFailed", "about": {"group": 1}}\n'
                client.sendall(
                    b"HTTP/1.1 200 OK\r\ncontent-type: application/x-ndjson\r\n"
                    b"transfer-encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (len(event), event)
                )

        address = f"127.0.0.1:{listener.getsockname()[1]}"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, answer)
            result = await run(capsys, "events", "--host", address)
    assert result.status == 1
    assert "GroupFailed  group 1" in result.out
    assert result.error.startswith(f"multiraft: error: lost the connection to {address}")


async def test_listen_address_instead_of_http(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """An easy mistake: the message says which address is meant."""
    async with open_kv(config(tmp_path), groups=1) as served:
        result = await run(capsys, "status", "--host", served.host.address)
    assert result.status == 1
    assert "use the host's http address" in result.error


async def test_log_of_a_host(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """What it holds, that it is whole, and where it is damaged once it is."""
    async with store(tmp_path):
        pass
    folder = tmp_path / "data"
    result = await run(capsys, "wal", "verify", folder)
    assert result.status == 0, result
    assert "all intact" in result.out
    result = await run(capsys, "wal", "inspect", folder, "--json")
    found = result.last_object()
    assert found["groups"] == 3
    assert found["records_by_kind"]["CREATE"] == 3
    assert found["problems"] == []
    result = await run(capsys, "wal", "inspect", folder, "--records")
    assert result.status == 0
    assert result.out.count("CREATE") == 4

    (segment,) = (folder / "wal").glob("*.wal")
    _damage(segment)
    result = await run(capsys, "wal", "verify", folder)
    assert result.status == 1
    assert segment.name in result.out
    result = await run(capsys, "wal", "verify", folder, "--json")
    assert result.status == 1
    assert json.loads(result.out)["problems"][0]["segment"] == segment.name
    result = await run(capsys, "wal", "inspect", folder)
    assert result.status == 1


def _damage(segment: Path) -> None:
    """Flip a bit in an early record, with later ones behind it."""
    data = bytearray(segment.read_bytes())
    data[200] ^= 1
    segment.write_bytes(data)


@pytest.mark.slow
async def test_a_host_is_watched_from_the_first_look_on(tmp_path: Path) -> None:
    """On a terminal, until `q`. What it does a second takes another look."""
    ours, theirs = pty.openpty()
    terminal = {**os.environ, "TERM": "xterm", "COLUMNS": "100", "LINES": "40"}
    async with store(tmp_path) as address, trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + 30
        line = command_line("top", "--interval", "1", "--host", address)
        top = partial(trio.run_process, line, stdin=theirs, stdout=theirs, stderr=theirs, cwd=ROOT)
        await nursery.start(partial(top, env=terminal))
        os.close(theirs)
        shown = b""
        while b"- syncs/s" not in shown:
            await trio.lowlevel.wait_readable(ours)
            shown += os.read(ours, 65536)
        assert address.encode() in shown
        os.write(ours, b"q")
        with suppress(OSError):  # it has closed the terminal
            while True:
                await trio.lowlevel.wait_readable(ours)
                os.read(ours, 65536)
    os.close(ours)
    assert not nursery.cancel_scope.cancelled_caught, "it ended by itself, and well"
