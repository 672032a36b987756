"""Nothing that a planner wants makes a read or a write fail, or loses one."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from tests.processes import wrong_planner
from tests.processes.joined import command, processes, until
from tests.processes.launcher import ServeHost
from tests.processes.serving import put
from tests.processes.test_planned import GROUPS, begin, is_complete, is_even, status

pytestmark = pytest.mark.slow

WRONG_S = 20.0
KEYS = ("%10", "a", "k", "%A0", "%F0")


class Counters:
    """Each counts a key up through one host, and reads it through the next."""

    def __init__(self, client: httpx.AsyncClient, hosts: list[ServeHost]) -> None:
        self.hosts = hosts
        self.wrong: list[str] = []
        self.done: dict[str, int] = {}
        self._client = client

    async def run(self, key: str) -> None:
        number = 0
        while True:
            number += 1
            one, other = (self.hosts[(number + place) % len(self.hosts)] for place in (0, 1))
            try:
                answer = await put(self._client, f"http://{one.http}/kv/{key}", str(number))
                if answer.status_code != 204:
                    self.wrong.append(f"{key}={number}: {answer.status_code} {answer.text}")
                    continue
                answer = await self._client.get(f"http://{other.http}/kv/{key}")
                if (answer.status_code, answer.text) != (200, str(number)):
                    self.wrong.append(f"{key} is {answer.status_code} {answer.text}, not {number}")
            except httpx.HTTPError as error:
                self.wrong.append(f"{key}={number}: {error!r}")
            self.done[key] = number
            await trio.sleep(0.05)


@pytest.mark.waits
async def test_nothing_fails_while_the_planner_is_wrong_and_it_heals(tmp_path: Path) -> None:
    nonsense = tmp_path / "nonsense"
    async with processes(tmp_path, 6) as (hosts, client), trio.open_nursery() as nursery:
        first = hosts[0]
        for host in hosts:
            host.first = partial(wrong_planner.begin, str(nonsense))
        await begin(client, hosts)
        await until(lambda: is_complete(client, first, len(hosts)))
        settings = ("spread_s=5", "gone_after_s=600", "ready_after_s=1")
        await command("cluster", "set", *settings, "--host", first.http)
        await until(partial(is_even, client, first, hosts), 90)
        dead = hosts.pop()
        dead.kill()
        counters = Counters(client, hosts)
        for key in KEYS:
            nursery.start_soon(counters.run, key)
        nonsense.touch()
        places: set[tuple[int, ...]] = set()
        over_at = trio.current_time() + WRONG_S
        with trio.fail_after(90):
            # Groups are sent from place to place, and written to all the while. A busy machine takes longer.
            while (
                trio.current_time() < over_at
                or len(places) <= 2 * GROUPS
                or min(counters.done.get(key, 0) for key in KEYS) <= 100
            ):
                found = await status(client, first)
                places |= {(each["id"], *each["hosts"]) for each in found.get("groups", ())}
                await trio.sleep(0.5)
        assert min(map(len, places)) > 3, "and always to three hosts at least"
        nonsense.unlink()
        await command("cluster", "remove", dead.address, "--host", first.http)
        await until(partial(is_even, client, first, hosts), 90)
        assert counters.wrong == []
        nursery.cancel_scope.cancel()
