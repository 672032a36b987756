"""Commands through any host of a cluster, and on one that began with `--peers`. Real sockets."""

import json
from contextlib import AsyncExitStack
from unittest.mock import Mock

import httpx
import pytest
import trio

from multiraft import __version__
from multiraft.cli import main
from multiraft.cli.ports import free_ports
from multiraft.cluster import Site, survey, whole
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
            found = json.loads(await run(empty, "top", "--interval", 1, "--json"))
            nursery.cancel_scope.cancel()
        assert 1 in {each["group"] for each in found["cluster"]["load"]["busiest"]}
        assert 1 not in {each["group"] for each in found["busiest"]}, "it describes the contacted host"
        assert "[min, max)" in shown
        assert "- applied/s" not in shown
        assert shown.count(__version__) == 2
        found = json.loads(await run(empty, "status", "--json"))
        assert (found["health"]["groups"], found["cluster"]["groups"]) == (1, 2)
        monkeypatch.setattr(whole, "HOST_ROWS_MAX", 1)
        assert f"db1 2 up {__version__} 1 1" in " ".join((await run(empty, "status")).split())
        assert first.host.address in await run(empty, "host", "list")
        found = json.loads(await run(empty, "host", "list", "--json"))
        assert [each["copies"] for each in found["hosts"]] == [1, 1]

        monkeypatch.setattr(survey, "_problems", lambda _, at: ["disk full"] * (at == first.host.address))
        assert "DEGRADED: problems on" in await run(empty, "status", status=3)
        await run(empty, "status", "--json", status=3)
        await run(empty, "status", "--cluster", status=3)
        monkeypatch.setattr(survey.Survey, "shared", Mock(side_effect=survey.TooManySurveys("busy")))
        assert "showing only this host's groups" in await run(empty, "status")
        await run(empty, "status", "--cluster", status=1)
        assert '"cluster": null' in await run(empty, "top", "--interval", 1, "--json")
        assert "showing only this host's groups" in await run(empty, "top", "--interval", 1)


async def test_a_store_of_peers_gets_its_directory_group_when_a_command_needs_it(tmp_path, run):
    addresses = sorted(f"127.0.0.1:{port}" for port in free_ports(3))
    async with AsyncExitStack() as stack:
        settings = [config(tmp_path / each[-5:], listen=each, tick_interval_s=0.1) for each in addresses]
        a, b, c = hosts = [
            await stack.enter_async_context(
                open_kv(each, members=members_of(addresses), groups=3, site=Site("", f"db{number}"))
            )
            for number, each in enumerate(settings, 1)
        ]
        await until(lambda: not any(each.db.node.not_ready() for each in hosts))
        assert f"3 {addresses[2]} up" in " ".join((await run(a, "cluster", "status")).split())
        await run(a, "host", "list")
        for mistake, status in (
            ("set copies=0", 2),
            ("drain 4", 1),
            ("remove 127.0.0.1:1", 1),
            ("move 9 --to 1", 1),
            ("drain --machine db4", 1),
            ("move 1 --to 2,2", 1),
            ("remove 3", 1),
            ("remove --machine db3", 1),
        ):
            await run(a, "cluster", *mistake.split(), status=status)
        async with httpx.AsyncClient(base_url=f"http://{a.http}/admin/cluster", trust_env=False) as client:
            for path, body in (
                ("split", {"group": 1, "at": "%FF"}),
                ("split", {"group": 1, "at": ""}),
                ("merge", {"left": 1, "right": 1}),
                ("merge", {"left": 1, "right": 3}),
                ("merge", {"left": 2, "right": 1}),
            ):
                assert "MembershipRejected" in (await client.post(path, json=body)).text
        assert not any(each.db.cluster.directory_request.made.is_set() for each in hosts)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, c, "cluster", "resume", "--machine", "db3")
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


async def test_a_command_that_fails_without_a_quorum_creates_no_directory_group_later(tmp_path, run):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    one, other = (
        open_kv(config(tmp_path / each[-5:], listen=each, leader_wait_s=1), members=members_of(addresses))
        for each in addresses
    )
    async with one as left:
        async with other as lost:
            await until(lambda: not left.db.node.not_ready() and not lost.db.node.not_ready())
        await run(left, "cluster", "pause", status=1)
        assert not left.db.cluster.directory_request.made.is_set()


async def test_a_paused_cluster_drains_through_a_host_without_the_range(tmp_path, run):
    async with AsyncExitStack() as stack:

        async def start(name, **options):
            settings = config(tmp_path / name, tick_interval_s=0.1)
            return await stack.enter_async_context(open_kv(settings, **options))

        first = await start("a")
        await run(first, "cluster", "pause")
        *_, empty = [await start(name, join=[first.host.address]) for name in "bcd"]
        await run(first, "cluster", "move", 1, "--to", "1,2,3")
        await until(lambda: empty.db.cluster.status().groups[0].hosts == (1, 2, 3))
        await until(lambda: len(first.host.group(1).successors()) == 2)
        assert first.host.group(1) in first.host.leading
        assert "host 1 leads no range" in await run(empty, "host", "drain", first.host.address)
        assert first.host.group(1) not in first.host.leading
