"""Commands through any host of a cluster, and on one that began with `--peers`. Real sockets."""

import json
from contextlib import AsyncExitStack

import pytest
import trio

from multiraft import __version__
from multiraft.cli import main
from multiraft.cli.ports import free_ports
from multiraft.cluster import Site, whole
from multiraft.kv.config import members_of
from multiraft.kv.serve import open_kv
from multiraft.types import DIRECTORY
from tests.kv.hosts import config
from tests.ranges.hosts import until

pytestmark = pytest.mark.slow


@pytest.fixture
def run(capsys):
    async def run(served, *words, status=0):
        capsys.readouterr()
        found = await trio.to_thread.run_sync(main.run, [*map(str, words), "--host", served.http])
        said = capsys.readouterr()
        assert found == status, said
        return said.out + said.err

    return run


async def test_any_host_shows_the_whole_cluster(tmp_path, run, monkeypatch):
    async def write():
        while True:
            await first.db.put(b"hot", b"1")
            await trio.sleep(0.02)

    async with AsyncExitStack() as stack:

        async def start(name, **options):
            settings = config(tmp_path / name, tick_interval_s=0.1)
            return await stack.enter_async_context(open_kv(settings, site=Site("", "db1"), **options))

        first = await start("a")
        await run(first, "cluster", "set", "copies=1", "paused=true")
        empty = await start("b", join=[first.host.address])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            shown = await run(empty, "top", "--interval", 1)
            nursery.cancel_scope.cancel()
        assert "[min, max)" in shown
        assert "- applied/s" not in shown
        assert shown.count(__version__) == 2
        found = json.loads(await run(empty, "status", "--json"))
        assert (found["health"]["groups"], found["cluster"]["groups"]) == (1, 2)
        monkeypatch.setattr(whole, "HOST_ROWS_MAX", 1)
        assert f"db1 2 up {__version__} 1 1" in " ".join((await run(empty, "status")).split())
        assert first.host.address in await run(empty, "host", "list")


async def test_a_store_of_peers_gets_its_directory_group_when_a_command_needs_it(tmp_path, run):
    addresses = sorted(f"127.0.0.1:{port}" for port in free_ports(3))
    async with AsyncExitStack() as stack:
        settings = [config(tmp_path / each[-5:], listen=each, tick_interval_s=0.1) for each in addresses]
        a, b, c = hosts = [
            await stack.enter_async_context(open_kv(each, members=members_of(addresses), groups=3))
            for each in settings
        ]
        await until(lambda: not any(each.db.node.not_ready() for each in hosts))
        assert f"3 {addresses[2]} up" in " ".join((await run(a, "cluster", "status")).split())
        await run(a, "host", "list")
        for mistake, status in (
            ("set copies=0", 2),
            ("drain 4", 1),
            ("remove 127.0.0.1:1", 1),
            ("move 9 --to 1", 1),
        ):
            await run(a, "cluster", *mistake.split(), status=status)
        assert not any(each.db.cluster.directory_request.made.is_set() for each in hosts)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, c, "cluster", "resume", 3)
            nursery.start_soon(run, b, "cluster", "set", "merge_after_s=0")
            nursery.start_soon(run, a, "cluster", "pause")
        await a.host.group(DIRECTORY).read_barrier()
        cluster = a.db.cluster
        assert (cluster.status().settings.paused, cluster.status().settings.merge_after_s) == (True, 0)
        assert [each.address for each in cluster.hosts.values()] == addresses

        await c.host.group(1).transfer_leadership(c.host.group(1).member_id)
        await until(lambda: a.host.group(1).leader == c.host.group(1).leader)
        assert "multiraft cluster resume 3" in await run(a, "host", "drain", addresses[2])
        await until(lambda: not c.host.leading)
