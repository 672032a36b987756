"""A machine that loses its power, or its network, breaks no connection: who waits for it hears nothing."""

from __future__ import annotations

import signal
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost

pytestmark = pytest.mark.slow

KEYS = [f"%{number:02X}" for number in range(0, 256, 16)]
"""Two of each group."""


async def test_hosts_without_a_copy_find_new_leaders_while_an_old_one_is_silent(tmp_path: Path) -> None:
    """The host that asks has no group in common with that one, and so no beats of it. It finds out with the
    first write; after that it asks others, whatever the group."""
    async with processes(tmp_path, 4) as (hosts, client):
        *carriers, outside = hosts
        peers = ",".join(host.address for host in carriers)
        for host in carriers:
            host.start("--peers", peers, "--groups", "8")
        outside.start("--join", carriers[0].address)
        await write(client, outside, KEYS[0], "first")
        await command("cluster", "pause", "--host", outside.http)  # else it is given copies of all
        for key in KEYS:
            await write(client, outside, key, "before")  # so it knows where each group is led
        led = {host: len(await led_by(client, host, host)) for host in carriers}
        _, other, still = sorted(carriers, key=led.get)  # first elections need not come out even
        assert len(await led_by(client, other, still)) > 1
        still.signal(signal.SIGSTOP)

        async def has_others() -> bool:
            return not await led_by(client, other, still)

        await until(has_others)
        unknown = []
        for key in KEYS:
            answer = await client.put(f"http://{outside.http}/kv/{key}", content="after")
            if answer.status_code != 204:
                assert answer.json()["error"] == "outcome_unknown", answer.text
                unknown.append(key)
        assert len(unknown) <= 1
        still.signal(signal.SIGCONT)
        for key in unknown:  # it may never be applied
            await write(client, outside, key, "after")
        for key in KEYS:
            await until(partial(has, client, still, key))


async def has(client: httpx.AsyncClient, host: ServeHost, key: str) -> bool:
    return (await client.get(f"http://{host.http}/kv/{key}")).text == "after"


async def led_by(client: httpx.AsyncClient, asked: ServeHost, host: ServeHost) -> list[int]:
    """The groups that a host leads, or that have no leader, as another one knows."""
    found = (await client.get(f"http://{asked.http}/admin/status")).json()["groups"]
    return [each["id"] for each in found if (each["leader"] or {}).get("address") in (None, host.address)]
