"""Hosts of a cluster that start again at other addresses, and others that are where these were."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio

from multiraft import Role
from multiraft.cluster import Cluster, ClusterConfig, open_cluster
from multiraft.cluster.control.addresses import NOWHERE, correction
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import present
from tests.cluster.test_any_key import until, words
from tests.host.helpers import config
from tests.kv.hosts import free_addresses

HOSTS = 3


def test_addresses_are_put_right_one_after_the_other() -> None:
    listed = {"a:1": 1, "b:1": 2, "c:1": 3}
    assert correction(listed, {1: "b:1", 2: "d:1"}) == (2, "d:1"), "the first one waits for its place"
    assert correction(listed, {1: "b:1"}) is None, "member 2 is there, as far as is known"
    assert correction(listed, {3: "a:1", 1: "b:1", 2: "a:1"}) == (1, f"member-1{NOWHERE}")


@asynccontextmanager
async def opened(folder: Path, addresses: Sequence[str]) -> AsyncIterator[list[Cluster]]:
    """Hosts with a folder each, wherever they are."""
    async with AsyncExitStack() as stack:
        found: list[Cluster] = []
        for place, address in enumerate(addresses):
            home = folder / str(place)
            given = ClusterConfig(
                host=config(home, listen=address),
                join=[each for each in addresses if each != address] if place or home.exists() else [],
                machine=str(place),
            )
            found.append(await stack.enter_async_context(open_cluster(given, words)))
        yield found


def is_settled(cluster: Cluster) -> bool:
    """Whether group and table have three voters, and list this host's members where it is."""
    (place,) = cluster.status().groups
    voters = [each for each in present(cluster.host.group(DIRECTORY)) if each.role is Role.VOTER]
    own = {each.members[each.member_id].address for each in cluster.host.groups.values()}
    return (
        place.waits is None and len(voters) == len(place.members) == HOSTS and own == {cluster.host.address}
    )


async def begin(folder: Path, addresses: Sequence[str]) -> None:
    async with opened(folder, addresses) as found:
        await found[0].configure(ready_after_s=0)
        assert await found[0].propose(b"a", b"word") == 1
        await until(lambda: all(map(is_settled, found)))


@pytest.mark.slow
async def test_a_new_host_comes_to_an_address_that_another_has_left(tmp_path: Path) -> None:
    """Nobody takes it for that one with an empty disk: both are in the cluster."""
    *first, spare = free_addresses(HOSTS + 1)
    with trio.fail_after(90):
        await begin(tmp_path, first)
        async with opened(tmp_path, [first[0], spare, first[2]]) as found:
            await until(lambda: all(each.hosts[2].address == spare for each in found))
        async with opened(tmp_path, [first[0], spare, first[2], first[1]]) as found:
            assert {number: row.address for number, row in found[0].hosts.items()} == {
                1: first[0],
                2: spare,
                3: first[2],
                4: first[1],
            }
            await until(lambda: all(map(is_settled, found)))
            assert [each.host.dismissed for each in found] == [None] * 4
            assert [await each.query(b"a", "word") for each in found] == [1] * 4


@pytest.mark.slow
async def test_hosts_that_exchange_their_addresses_keep_what_they_have(tmp_path: Path) -> None:
    addresses = free_addresses(HOSTS)
    with trio.fail_after(90):
        await begin(tmp_path, addresses)
        after = [*addresses[1:], addresses[0]]
        async with opened(tmp_path, after) as found:
            await until(lambda: all(map(is_settled, found)))
            assert [row.address for row in found[0].hosts.values()] == after
            assert [await each.query(b"a", "word") for each in found] == [1] * HOSTS
