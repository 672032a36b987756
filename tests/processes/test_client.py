"""`multiraft.client` against real hosts, of which one dies: under trio, and under asyncio."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from multiraft.cli.ports import free_ports
from multiraft.client import Client, StoreRefused
from multiraft.errors import ConfigError, NoLeader, OutcomeUnknown
from tests.processes.serving import Cluster, serving


def hosts_of(cluster: Cluster) -> list[str]:
    return [host.url for host in cluster.hosts]


@pytest.mark.slow
@pytest.mark.smoke
async def test_calls_outlive_a_host(tmp_path: Path) -> None:
    """What was acknowledged is there; the dead host costs a try, and no error."""
    async with serving(tmp_path) as cluster, Client(hosts_of(cluster), patience_s=30) as store:
        assert await store.get(b"a/\xff") is None
        await store.put(b"a/\xff", b"1")
        cluster.hosts[0].kill()
        for number in range(20):
            await store.put(b"%d" % number, b"x" * number)
        await store.write_many([(b"0", None), (b"~", b"last")])
        assert await store.get(b"a/\xff") == b"1"
        found = {key: value async for key, value in store.scan(b"1", b"2")}
        assert found == {b"%d" % number: b"x" * number for number in (1, *range(10, 20))}
        await store.delete(b"1")
        assert await store.get(b"1", stale=True) in (None, b"x")
        with pytest.raises(StoreRefused, match="at most 4096"):
            await store.put(b"k" * 5000, b"")


@pytest.mark.slow
async def test_it_runs_under_asyncio(tmp_path: Path) -> None:
    async with serving(tmp_path) as cluster:

        async def use() -> bytes | None:
            async with Client(hosts_of(cluster)) as store:
                await store.put(b"key", b"value")
                return await store.get(b"key")

        assert await trio.to_thread.run_sync(asyncio.run, use()) == b"value"


async def test_nobody_answers() -> None:
    """Certainly not applied, and said so in time."""
    (port,) = free_ports(1)
    async with Client([f"127.0.0.1:{port}"], patience_s=0.2) as store:
        with pytest.raises(NoLeader, match=r"not done within 0\.2 s"):
            await store.put(b"a", b"b")


async def test_an_unanswered_write_is_unknown() -> None:
    """Somebody takes the request, and says nothing."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, _silent, listeners)
        port = listeners[0].socket.getsockname()[1]
        async with Client([f"127.0.0.1:{port}"], patience_s=0.3) as store:
            with pytest.raises(OutcomeUnknown):
                await store.put(b"a", b"b")
            with pytest.raises(NoLeader):
                await store.get(b"a")
        nursery.cancel_scope.cancel()


async def _silent(_: trio.SocketStream) -> None:
    await trio.sleep_forever()


@pytest.mark.parametrize("status", ["200 OK", "404 Not Found"])
async def test_another_server_has_no_keys_and_takes_none(status: str) -> None:
    """As where the address is that for other hosts. A key is not missing because that knows no such path."""

    async def answer(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):  # the client hangs up
            async for _ in stream:
                await stream.send_all(f"HTTP/1.1 {status}\r\nContent-Length: 5\r\n\r\nhello".encode())

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, answer, listeners)
        port = listeners[0].socket.getsockname()[1]
        async with Client([f"127.0.0.1:{port}"], patience_s=1.0) as store:
            with pytest.raises(NoLeader, match="is not a host of the store"):
                await store.get(b"a")
            with pytest.raises(OutcomeUnknown if status.startswith("2") else NoLeader, match="is not a host"):
                await store.put(b"a", b"b")
        nursery.cancel_scope.cancel()


async def test_what_is_no_value_is_refused() -> None:
    async with Client(["127.0.0.1:1"]) as store:
        with pytest.raises(TypeError, match="`delete` deletes a key"):
            await store.put(b"a", None)  # type: ignore[arg-type]


def test_hosts_are_a_list() -> None:
    with pytest.raises(ConfigError, match="is not a list"):
        Client("127.0.0.1:8001")
    with pytest.raises(ConfigError, match="tls: is required"):
        Client(["https://127.0.0.1:8001"])
