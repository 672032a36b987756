"""A host that was started as on its first day, at an address that a cluster knows. Real hosts."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import cbor2
import httpx
import pytest
import trio
from structlog.testing import capture_logs

from multiraft import ConfigError
from multiraft.cluster.bootstrap import homes
from multiraft.config import HostConfig
from multiraft.kv.config import members_of
from multiraft.kv.ranges import FIRST_GROUP
from multiraft.kv.serve import Served, open_kv
from tests.kv.hosts import config, free_addresses
from tests.processes.joined import command, until
from tests.processes.test_joining import reads

WAITS: Final = "knows this host by another data directory"


async def ask(served: Served, method: str, path: str) -> httpx.Response:
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client:
        return await client.request(method, f"http://{served.http}/{path}", content=b"1")


async def says(served: Served, path: str, status: int, text: str = "") -> bool:
    answer = await ask(served, "GET", path)
    return answer.status_code == status and text in answer.text


async def a_cluster(folder: Path) -> tuple[HostConfig, HostConfig]:
    """Two hosts that run no more. The second one has all that the first one, which lost its folder, had."""
    one, two = (config(folder / str(n), listen=address) for n, address in enumerate(free_addresses(2)))
    async with open_kv(one) as first, open_kv(two, join=[one.listen]) as second:
        assert (await ask(first, "PUT", "kv/key")).status_code == 204
        await until(partial(says, second, f"admin/groups/{FIRST_GROUP}", 200))
    shutil.rmtree(one.data_dir)
    return one, two


async def test_what_was_begun_a_moment_ago_gives_way_to_the_cluster(tmp_path: Path) -> None:
    with trio.fail_after(90):
        one, two = await a_cluster(tmp_path)
        async with open_kv(one) as alone:
            await until(partial(says, alone, "kv/key", 404))
            async with open_kv(two, join=[one.listen]):
                await until(partial(says, alone, "kv/key", 503, WAITS))
                assert await says(alone, "ready", 503, f"--join {two.listen}")
                assert not alone.host.groups


async def test_what_somebody_wrote_to_stays(tmp_path: Path) -> None:
    """Whoever says that the address is another host's: the acknowledged key is nowhere else."""
    with trio.fail_after(90):
        one, two = await a_cluster(tmp_path)
        own = config(tmp_path / "own", listen=free_addresses(1)[0])
        async with open_kv(own) as alone:
            assert (await ask(alone, "PUT", "kv/own")).status_code == 204
        moved = attrs.evolve(own, listen=one.listen)
        async with open_kv(two, join=[one.listen]):
            for has_served in (starts := [[], []]):
                with pytest.raises(ConfigError, match="another cluster knows this host"):  # noqa: PT012
                    async with open_kv(moved):
                        has_served.append(True)
                        await trio.sleep_forever()
            assert not starts[1]
        async with open_kv(moved) as alone:
            assert await reads(alone, "own", "1")


async def test_no_backup_is_restored_beside_the_running_cluster(tmp_path: Path) -> None:
    """A service file has kept its `--restore`, and the volume is not mounted."""
    with trio.fail_after(90):
        one, two = await a_cluster(tmp_path)
        async with open_kv(config(tmp_path / "own")) as alone:
            await command("backup", tmp_path / "backup", "--host", alone.http)
        with capture_logs() as lines:
            async with open_kv(two, join=[one.listen]), trio.open_nursery() as nursery:
                nursery.start_soon(open_kv(one, restore=str(tmp_path / "backup")).__aenter__)
                while not (answers := [line["answer"] for line in lines if "answer" in line]):  # noqa: ASYNC110
                    await trio.sleep(0.05)
                nursery.cancel_scope.cancel()
        assert answers == ["it was started with an empty data directory and is waiting"]
        assert not [*await trio.Path(one.data_dir).rglob("*.snap")]


async def test_a_store_from_a_backup_by_group_stops_when_the_old_cluster_returns(tmp_path: Path) -> None:
    with trio.fail_after(90):
        one, two = await a_cluster(tmp_path)
        async with open_kv(config(tmp_path / "own")) as alone:
            assert (await ask(alone, "PUT", "kv/own")).status_code == 204
            await command("backup", tmp_path / "backup", "--per-group", "--host", alone.http)
        with pytest.raises(ConfigError, match="another cluster knows this host"):
            async with open_kv(one, restore=str(tmp_path / "backup")), open_kv(two, join=[one.listen]):
                await trio.sleep_forever()


async def test_peers_that_each_began_alone_serve_nothing(tmp_path: Path) -> None:
    addresses = free_addresses(2)
    one, two = (config(tmp_path / str(n), listen=address) for n, address in enumerate(addresses))
    with trio.fail_after(90):
        async with open_kv(one) as first, open_kv(two):
            assert (await ask(first, "PUT", "kv/key")).status_code == 204
        async with open_kv(one, members=members_of(addresses)) as first:
            await until(partial(says, first, "kv/key", 200))
            async with open_kv(two, members=members_of(addresses)) as second:
                for each in (first, second):
                    await until(partial(says, each, "kv/key", 503, "a store of their own"))
        async with open_kv(one) as first:
            assert await reads(first, "key", "1")


async def test_a_host_that_was_removed_serves_no_key(tmp_path: Path) -> None:
    """Its table stays as it was. It would find the keys for a while, and then fail without a reason."""
    one, two = (config(tmp_path / str(n)) for n in range(2))
    with trio.fail_after(60):
        async with open_kv(one) as first, open_kv(two, join=[first.host.address]) as second:
            assert (await ask(second, "PUT", "kv/key")).status_code == 204
            for verb in ("set copies=1", f"drain {second.host.address}", f"remove {second.host.address}"):
                await command("cluster", *verb.split(), "--host", first.http)
            await until(partial(says, second, "ready", 503, "was removed"))
            for method, path in (("GET", "kv/key"), ("PUT", "kv/key"), ("GET", "kv")):
                answer = await ask(second, method, path)
                assert (answer.status_code, answer.json()["applied"]) == (503, "no")
                assert "belongs to a host that was removed" in answer.text


async def test_hosts_that_begin_together_are_not_kept_back(tmp_path: Path) -> None:
    """All hosts of a store were emptied to begin anew, and one that was forgotten still has the old table."""
    addresses = free_addresses(3)
    one, two, old = (config(tmp_path / str(n), listen=address) for n, address in enumerate(addresses))
    members = members_of(addresses[:2])
    with trio.fail_after(60):
        async with open_kv(one, members=members) as first, open_kv(old, join=True) as other:
            await other.host.call(one.listen, homes.CALL, cbor2.dumps([old.listen, 1]))
            await until(partial(says, first, "kv/key", 503, WAITS))
            async with open_kv(two, members=members):
                await until(partial(says, first, "kv/key", 404))


async def test_nobody_waits_where_nobody_can_know_the_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(homes, "LISTEN_S", 3600.0)
    with trio.fail_after(30):
        async with open_kv(config(tmp_path)) as served:
            await until(partial(says, served, "ready", 200))
