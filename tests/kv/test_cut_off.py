"""A host that hears nobody any more: what it says to its clients."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from multiraft.types import Member
from tests.kv.hosts import catch_up, open_one, three_hosts, wait_ready

pytestmark = pytest.mark.slow


async def test_a_host_that_is_cut_off_says_so_at_once(tmp_path: Path) -> None:
    """Each request would else wait for `leader_wait_s`, in place of going to another host. A request that
    comes when others are heard again waits for the leader that they elect."""
    configs = three_hosts(tmp_path, leader_wait_s=2.0)
    members = [Member(number, config.listen) for number, config in enumerate(configs, 1)]
    async with open_one(configs[0], members=members) as (served, client):
        async with AsyncExitStack() as others:
            more = [open_one(each, members=members) for each in configs[1:]]
            clients = [(await others.enter_async_context(each))[1] for each in more]
            await wait_ready(client, *clients)
            assert (await client.put("/kv/a", content=b"1")).status_code == 204
            await catch_up(served.host)
        groups = served.host.groups.values()
        with trio.fail_after(20):
            while not all(group.cut_off for group in groups):  # noqa: ASYNC110 - several groups have no one event
                await trio.sleep(0.01)
        with trio.fail_after(1.5):
            refused = [await client.get("/kv/a"), await client.put("/kv/a", content=b"2")]
            assert [(each.status_code, each.json()["error"]) for each in refused] == [(503, "no_leader")] * 2
            assert (await client.get("/kv/a?consistency=stale")).content == b"1"
        async with open_one(configs[1], members=members):
            await wait_ready(client)
            assert (await client.get("/kv/a")).content == b"1"
