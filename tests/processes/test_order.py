"""What a client sends without waiting takes effect once and in order, wherever its group goes meanwhile."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from multiraft.cli.ports import free_ports
from tests.kv.redis.servers import wait_for
from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost
from tests.processes.test_planned import status

pytestmark = pytest.mark.slow

PIPELINED = 50
ROUNDS = 3


async def count_up(port: int, key: bytes, done: trio.Event) -> int:
    """Increments through one host, many at a time; how many there were."""
    count, buffer = 0, b""
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    async with stream:
        while not done.is_set():
            await stream.send_all((b"INCR %s\r\n" % key) * PIPELINED)
            while buffer.count(b"\r\n") < PIPELINED:
                buffer += await stream.receive_some()
            expected = b"".join(b":%d\r\n" % (count + number) for number in range(1, 1 + PIPELINED))
            assert buffer == expected
            count, buffer = count + PIPELINED, b""
            await trio.sleep(0.01)  # the machine is needed for moves
    return count


async def is_at(client: httpx.AsyncClient, host: ServeHost, target: list[int]) -> bool:
    found: dict[str, Any] = await status(client, host)
    return found["waiting"] == 0 and [each["hosts"] for each in found["groups"]] == [target]


@pytest.mark.waits
async def test_a_group_moves_to_and_fro_under_pipelined_writes(tmp_path: Path) -> None:
    async with processes(tmp_path, 3) as (hosts, client):
        first, *others = hosts
        ports = free_ports(3)
        first.start("--redis", f"127.0.0.1:{ports[0]}")
        await write(client, first, "begun", "yes")
        for host, port in zip(others, ports[1:], strict=True):
            host.start("--join", first.address, "--redis", f"127.0.0.1:{port}")
        await until(lambda: has_hosts(client, first, 3))
        for host, port in zip(hosts, ports, strict=True):  # a host is in the table before it listens there
            await trio.to_thread.run_sync(wait_for, port, lambda host=host: not host.runs)
        await command("cluster", "set", "paused=true", "copies=1", "--host", first.http)
        group = (await status(client, first))["groups"][0]["id"]
        done, counts = trio.Event(), dict[int, int]()

        async def run(port: int) -> None:
            counts[port] = await count_up(port, b"%d" % port, done)

        async with trio.open_nursery() as nursery:
            for port in ports:
                nursery.start_soon(run, port)
            for number in range(ROUNDS):
                target = [1 + number % 3]
                await command("cluster", "move", group, "--to", target[0], "--host", first.http)
                await until(partial(is_at, client, first, target))
            done.set()
        for port, count in counts.items():
            answer = await client.get(f"http://{first.http}/kv/{port}")
            assert int(answer.text) == count > ROUNDS * PIPELINED


async def has_hosts(client: httpx.AsyncClient, host: ServeHost, count: int) -> bool:
    return len((await status(client, host)).get("hosts", ())) == count
