"""One range of a store becomes many by itself, and one again, on processes that clients go on using."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost
from tests.processes.test_planned import Clients, status

pytestmark = pytest.mark.slow

KEYS = [f"%{first:X}{second:X}" for first in range(0, 16, 3) for second in range(0, 16, 8)]
MANY = 4
SETTINGS = ["election_ticks=60", "leader_wait_s=60"]


async def has(client: httpx.AsyncClient, host: ServeHost, least: int, most: int = 1000) -> bool:
    """Whether the cluster has that many ranges, each with three copies, and nothing waits."""
    found = await status(client, host)
    groups = found.get("groups", ())
    return (
        least <= len(groups) <= most
        and not found["waiting"]
        and all(len(group["hosts"]) == 3 for group in groups)
    )


@pytest.mark.waits
@pytest.mark.release
async def test_no_request_fails_while_ranges_come_and_go(tmp_path: Path) -> None:
    async with processes(tmp_path, 3) as (hosts, client), trio.open_nursery() as nursery:
        first, *others = hosts
        first.start(settings=SETTINGS)
        await write(client, first, "a", "0")
        for host in others:
            host.start("--join", first.address, settings=SETTINGS)
        await until(partial(has, client, first, 1))
        clients = Clients(client, hosts, pause_s=0.3)
        for key in KEYS:
            nursery.start_soon(clients.run, key)
        await command("cluster", "set", "split_operations=2", "split_after_s=0.2", "--host", first.http)
        await until(partial(has, client, first, MANY))
        await command("cluster", "set", "split_operations=100000", "merge_after_s=0.5", "--host", first.http)
        await until(partial(has, client, first, 1, 1), 120)
        await trio.sleep(0.5)
        assert clients.failed == []
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True), trio.fail_after(90):
            for key, number in clients.acknowledged.items():
                for host in hosts:
                    assert int((await client.get(f"http://{host.http}/kv/{key}")).text) >= number
