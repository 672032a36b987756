"""Reads and writes need nobody but the groups that have the keys: real processes, without their directory."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import httpx
import pytest
import redis
import trio

from multiraft.cli.ports import free_ports
from multiraft.cluster.machine.machines import DIRECTORY
from tests.kv.redis.servers import wait_for
from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost

pytestmark = pytest.mark.slow

EARLY, MIDDLE, LATE = "%10", "%90", "%F0"
"""Keys of the first group, of the second, and of what that one gives away."""


async def begin(hosts: Sequence[ServeHost], client: httpx.AsyncClient) -> None:
    """Three hosts with two groups, and one that is to join them."""
    peers = ",".join(host.address for host in hosts[:3])
    for host in hosts[:3]:
        host.start("--peers", peers, "--groups", "2")
    await write(client, hosts[0], EARLY, "before")
    hosts[3].start("--join", hosts[0].address)


async def is_there(client: httpx.AsyncClient, host: ServeHost, key: str, value: str) -> None:
    answer = await client.get(f"http://{host.http}/kv/{key}")
    assert (answer.status_code, answer.text) == (200, value), key


@pytest.mark.parametrize(
    "change",
    [("split", 2, "--at", "%E0"), pytest.param(("merge", 1, 2), marks=pytest.mark.release)],
    ids=["split", "merge"],
)
async def test_a_restarted_host_with_an_old_table_finds_every_key(
    tmp_path: Path, change: tuple[object, ...]
) -> None:
    """Two of four hosts are lost for good, and with them the quorum of the directory. One of the others was
    away when groups changed, and never learns that from its table."""
    async with processes(tmp_path, 4) as (hosts, client):
        await begin(hosts, client)
        http = hosts[0].http

        async def voters() -> list[str]:
            found = (await client.get(f"http://{http}/admin/groups/{DIRECTORY}")).json()["members"]
            return [each["address"] for each in found if each["role"] == "voter"]

        async def is_complete() -> bool:
            found = (await client.get(f"http://{http}/admin/cluster")).json()
            return len(found.get("hosts", ())) == 4 and found["total"] == 2 and len(await voters()) == 3

        await until(is_complete)
        await command("cluster", "pause", "--host", http)
        voting = await voters()
        # One of these two votes on the table: no majority.
        old = next(host for host in hosts if host.address not in voting)
        keeps, *lost = (host for host in hosts if host is not old)
        for group in (1, 2):
            await command("cluster", "move", group, "--to", keeps.address, "--host", http)

        async def has_moved() -> bool:
            found = (await client.get(f"http://{old.http}/admin/cluster")).json()
            return all(len(each["hosts"]) == 1 for each in found["groups"])

        async def is_saved(host: ServeHost) -> bool:
            """Without a quorum a host has no more of the table than what it saved."""
            table = (await client.get(f"http://{host.http}/admin/groups/{DIRECTORY}")).json()
            return bool(table["snapshot_index"] == table["applied"])

        await until(has_moved)
        for key in (EARLY, MIDDLE, LATE):
            await write(client, old, key, "moved")
        await until(partial(is_saved, old))
        old.kill()
        await command(*change, "--host", keeps.http)
        await until(partial(is_saved, keeps))
        for host in lost:
            host.kill()
        keeps.kill()
        keeps.start("--join", lost[0].address)
        old.start("--join", lost[0].address)
        for host in (keeps, old):
            for key in (EARLY, MIDDLE, LATE):
                await until(partial(answers, client, host, key))
                await is_there(client, host, key, "moved")
        for host in (old, keeps):
            for key in (EARLY, MIDDLE, LATE):
                answer = await client.put(f"http://{host.http}/kv/{key}", content=host.http)
                assert (answer.status_code, answer.text) == (204, ""), (key, answer.text)
                await is_there(client, old, key, host.http)
        listed = (await client.get(f"http://{old.http}/kv", headers={"Accept": "application/json"})).json()
        assert [item["key"] for item in listed["items"]] == [EARLY, MIDDLE, LATE]
        known = (await client.get(f"http://{old.http}/admin/cluster")).json()["hosts"]
        silent = {each["address"] for each in known if each["silent_s"] is not None}
        assert silent == {host.address for host in lost}, "nobody leads the table, so it says what it hears"


async def test_a_table_that_is_wrong_costs_no_error_and_nothing_is_done_twice(tmp_path: Path) -> None:
    async with processes(tmp_path, 5) as (hosts, client):
        await begin(hosts, client)

        async def is_complete() -> bool:
            return bool((await client.get(f"http://{hosts[0].http}/admin/cluster")).json().get("total") == 2)

        await until(is_complete)
        url = f"http://{hosts[0].http}/admin/cluster"
        brief = (await client.get(url, params={"limit": 1})).json()
        assert (brief["total"], len(brief["groups"])) == (2, 1)
        assert (await client.post(f"{url}/settings?limit=-1", json={"copies": 1})).status_code == 400
        assert (await client.get(url)).json()["settings"]["copies"] == 3
        await command("cluster", "pause", "--host", hosts[0].http)
        (port,) = free_ports(1)
        astray = hosts[4]
        astray.redis, astray.settings = f"127.0.0.1:{port}", []
        astray.start(
            "--join", hosts[0].address, program=[sys.executable, "-m", "tests.processes.astray_host"]
        )
        await until(partial(answers, client, astray, EARLY))
        found = (await client.get(f"http://{astray.http}/admin/cluster")).json()["groups"]
        assert [group["id"] for group in found] == [2, 1], "its table is wrong"
        await trio.to_thread.run_sync(wait_for, port, lambda: not astray.runs)  # it opens after HTTP
        await trio.to_thread.run_sync(count, port)


def count(port: int) -> None:
    """Two keys up, of which one is in each group."""
    with redis.Redis(port=port) as client:
        for number in range(1, 11):
            for key in (b"\x20count", b"\xe0count"):
                assert client.incr(key) == number


async def answers(client: httpx.AsyncClient, host: ServeHost, key: str) -> bool:
    return (await client.get(f"http://{host.http}/kv/{key}")).status_code == 200
