"""A cluster that runs itself: hosts come, die and leave, and nobody tells a group where to go."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost
from tests.processes.serving import put

pytestmark = pytest.mark.slow

GROUPS = 4


class Clients:
    """They write a number after another to each of some keys, through each host in turn."""

    def __init__(self, client: httpx.AsyncClient, hosts: Sequence[ServeHost], pause_s: float = 0.1) -> None:
        """`pause_s`: of each key's client, between two writes."""
        self.hosts = list(hosts)
        self.acknowledged: dict[str, int] = {}
        self.failed: list[str] = []
        self._client = client
        self._pause_s = pause_s

    async def run(self, key: str) -> None:
        number = 0
        while True:
            host = self.hosts[number % len(self.hosts)]
            number += 1
            try:
                answer = await put(self._client, f"http://{host.http}/kv/{key}", str(number))
            except httpx.HTTPError as error:
                if host in self.hosts:
                    self.failed.append(f"{host.http}: {error!r}")
                continue
            if answer.status_code == 204:
                self.acknowledged[key] = number
            elif host in self.hosts:
                self.failed.append(f"{host.http}: {answer.status_code} {answer.text}")
            await trio.sleep(self._pause_s)


async def status(client: httpx.AsyncClient, host: ServeHost) -> dict[str, Any]:
    found: dict[str, Any] = (await client.get(f"http://{host.http}/admin/cluster")).json()
    return found


async def said(host: ServeHost, words: str) -> bool:
    return words in host.log


async def is_even(client: httpx.AsyncClient, host: ServeHost, hosts: Sequence[ServeHost]) -> bool:
    """Whether these hosts, and no others, carry three copies of each group, none much more than another."""
    found = await status(client, host)
    if "groups" not in found:
        return False  # there is no directory before the first host has joined
    copies = Counter(number for group in found["groups"] for number in group["hosts"])
    addresses = {each["number"]: each["address"] for each in found["hosts"]}
    return (
        found["waiting"] == 0
        and {addresses[number] for number in copies} == {each.address for each in hosts}
        and copies.total() == 3 * GROUPS
        and max(copies.values()) - min(copies.values()) <= 2
    )


async def begin(client: httpx.AsyncClient, hosts: Sequence[ServeHost]) -> None:
    """Have three hosts begin a store, and the others join the first."""
    first, *_ = founders = hosts[:3]
    for host in founders:
        host.start("--peers", ",".join(each.address for each in founders), "--groups", str(GROUPS))
    for host in founders:
        await write(client, host, "a", "0")
    for host in hosts[3:]:
        host.start("--join", first.address)


async def is_complete(client: httpx.AsyncClient, host: ServeHost, hosts: int) -> bool:
    """Whether so many hosts have joined each other."""
    return len((await status(client, host)).get("hosts", ())) == hosts


async def is_dismissed(client: httpx.AsyncClient, host: ServeHost) -> bool:
    """Whether nobody is to ask this host any more, as it runs on after it was removed."""
    answer = await client.get(f"http://{host.http}/ready")
    return answer.status_code == 503 and "belongs to a host that was removed" in answer.text


@pytest.mark.waits
async def test_hosts_come_die_and_leave_and_every_write_is_there(tmp_path: Path) -> None:
    async with processes(tmp_path, 5) as (hosts, client), trio.open_nursery() as nursery:
        first = hosts[0]
        for host in hosts:
            host.settings = ["tick_interval_s=0.1"]
        await begin(client, hosts)
        clients = Clients(client, hosts[:3], pause_s=0.4)
        for key in ("%10", "a", "k", "%F0"):
            nursery.start_soon(clients.run, key)
        await until(lambda: is_complete(client, first, len(hosts)))
        await command("cluster", "set", "spread_s=5", "--host", first.http)
        await until(partial(is_even, client, first, hosts), 90)
        assert clients.failed == [], "while hosts take their share"
        await command("cluster", "set", "gone_after_s=4", "ready_after_s=1", "--host", first.http)

        clients.hosts = [first, *hosts[3:]]
        hosts[1].kill()
        await until(partial(is_even, client, first, [first, *hosts[2:]]), 90)

        clients.failed.clear()
        drained = await command("cluster", "drain", hosts[3].address, "--host", first.http)
        assert drained["left"] == 0
        assert clients.failed == [], "through the one that is drained, too"
        clients.hosts = [first, hosts[4]]
        await command("cluster", "remove", hosts[3].address, "--host", first.http)
        await until(partial(is_dismissed, client, hosts[3]))
        hosts[3].kill()
        hosts[3].start("--join", first.address)
        await until(
            lambda: said(hosts[3], "belongs to a host that was removed: join with an empty data directory")
        )
        assert (await command("cluster", "remove", hosts[1].address, "--host", first.http))["removed"]
        found = await status(client, first)
        assert {each["address"] for each in found["hosts"]} == {hosts[n].address for n in (0, 2, 4)}
        nursery.cancel_scope.cancel()
        for key, number in clients.acknowledged.items():
            assert int((await client.get(f"http://{hosts[4].http}/kv/{key}")).text) >= number
