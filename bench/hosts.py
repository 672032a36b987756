"""Three host processes for the benchmarks that need more than `multiraft bench` offers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from multiraft.cli.lab.hosts import Hosts, open_hosts

LOOK_S = 0.01
LOOK_GROUP_S = 20e-6
"""Between two looks at who leads, and more for each group: to look costs the hosts time, too."""
MEMBERS = 3


@asynccontextmanager
async def hosts(module: str) -> AsyncIterator[Hosts]:
    """Started processes that run `module`."""
    async with open_hosts(None, module, mode="write", payload=16, settings={}) as cluster:
        await cluster.start(MEMBERS)
        yield cluster


async def wait_all_led(cluster: Hosts, groups: int) -> None:
    await cluster.wait_led(groups, LOOK_S + LOOK_GROUP_S * groups)
