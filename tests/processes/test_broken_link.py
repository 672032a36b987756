"""Two hosts cannot talk with each other, and others can with both. No election helps: most hear a leader."""

from __future__ import annotations

import re
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import cbor2
import httpx
import pytest
import trio

from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost
from tests.transport.proxy import Proxy, open_proxy

pytestmark = pytest.mark.slow

KEYS = [f"%{number:02X}" for number in range(0, 256, 32)]
"""One of each group."""


async def test_groups_are_led_where_the_hosts_of_all_copies_reach_their_leader(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        hosts, client = await stack.enter_async_context(processes(tmp_path, 4))
        proxies = [await stack.enter_async_context(open_proxy(host.address)) for host in hosts]
        *carriers, last = zip(hosts, proxies, strict=True)
        peers = ",".join(proxy.address for _, proxy in carriers)
        for host, proxy in carriers:
            host.start("--advertise", proxy.address, "--peers", peers, "--groups", str(len(KEYS)))
        last[0].start("--advertise", last[1].address, "--join", proxies[0].address)
        one, other = hosts[:2]
        for key in KEYS:
            await write(client, last[0], key, "before")
        await until(partial(needs_link, client, one, proxies[1]))
        part(proxies[0], proxies[1])
        part(proxies[1], proxies[0])
        for key in KEYS:
            await write(client, one, key, "one")
            await write(client, other, key, "other")

        async def is_told() -> bool:
            found = await command("cluster", "status", "--host", one.http)
            return any("cannot reach each other" in warning for warning in found["warnings"])

        await until(is_told)


def part(proxy: Proxy, other: Proxy) -> None:
    """Let the host behind `other` through no more."""
    # Its id, the number of its start and its address stand together in its hello, and nowhere else.
    hello = re.compile(rb"\x1b.{8}\x01" + re.escape(cbor2.dumps(other.address)), re.DOTALL)

    def look(chunk: bytes) -> None:
        if hello.search(chunk):
            raise trio.BrokenResourceError

    proxy.damage = look
    proxy.cut()


async def needs_link(client: httpx.AsyncClient, host: ServeHost, other: Proxy) -> bool:
    """Whether a group here is led behind `other`."""
    found = (await client.get(f"http://{host.http}/admin/status")).json()["groups"]
    return any((each["leader"] or {}).get("address") == other.address for each in found)
