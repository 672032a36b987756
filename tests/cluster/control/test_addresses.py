"""Hosts of a cluster that start again at other addresses, and others that are where these were."""

from __future__ import annotations

import attrs
import pytest

from multiraft import Role
from multiraft.cluster import Cluster
from multiraft.cluster.control.addresses import NOWHERE, correction
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import present
from tests.cluster.tenant_fleet import revive
from tests.cluster.test_any_key import until
from tests.cluster.word_fleet import add, kill, start
from tests.ranges.simulated_cluster import simulated

HOSTS = 3


def test_addresses_are_put_right_one_after_the_other() -> None:
    listed = {"a:1": 1, "b:1": 2, "c:1": 3}
    assert correction(listed, {1: "b:1", 2: "d:1"}) == (2, "d:1"), "the first one waits for its place"
    assert correction(listed, {1: "b:1"}) is None, "member 2 is there, as far as is known"
    assert correction(listed, {3: "a:1", 1: "b:1", 2: "a:1"}) == (1, f"member-1{NOWHERE}")


def is_settled(cluster: Cluster) -> bool:
    """Whether group and table have three voters, and list this host's members where it is."""
    (place,) = cluster.status().groups
    voters = [each for each in present(cluster.host.group(DIRECTORY)) if each.role is Role.VOTER]
    own = {each.members[each.member_id].address for each in cluster.host.groups.values()}
    return (
        place.waits is None and len(voters) == len(place.members) == HOSTS and own == {cluster.host.address}
    )


async def settled(hosts):
    await until(lambda: all(is_settled(each.node) for each in hosts))


async def begin(fleet):
    hosts = await start(fleet, HOSTS)
    assert await hosts[0].node.propose(b"a", b"word") == 1
    await settled(hosts)
    return hosts


async def restart_at(fleet, addresses):
    kill(*fleet.hosts)
    fleet.network.move(dict(zip(addresses, fleet.hosts, strict=True)))
    for host in fleet.hosts:
        host.config = attrs.evolve(host.config, listen=host.address)
        host.join = tuple(each for each in addresses if each != host.address)
    await revive(*fleet.hosts)


@pytest.mark.slow
@simulated
async def test_a_new_host_comes_to_an_address_that_another_has_left(fleet):
    """Nobody takes it for that one with an empty disk: both are in the cluster."""
    hosts, addresses = await begin(fleet), ["h1:1", "spare:1", "h3:1"]
    await restart_at(fleet, addresses)
    await until(lambda: all(each.node.hosts[2].address == "spare:1" for each in hosts))
    await restart_at(fleet, addresses)
    hosts.append(await add(fleet, "h2:1"))
    await until(lambda: 4 in hosts[0].node.hosts)
    listed = {number: row.address for number, row in hosts[0].node.hosts.items()}
    assert listed == dict(enumerate([*addresses, "h2:1"], 1))
    await settled(hosts)
    assert [each.node.host.dismissed for each in hosts] == [None] * 4
    assert [await each.node.query(b"a", "word") for each in hosts] == [1] * 4


@pytest.mark.slow
@simulated
async def test_hosts_that_exchange_their_addresses_keep_what_they_have(fleet):
    hosts, after = await begin(fleet), ["h2:1", "h3:1", "h1:1"]
    await restart_at(fleet, after)
    await settled(hosts)
    assert [row.address for row in hosts[0].node.hosts.values()] == after
    assert [await each.node.query(b"a", "word") for each in hosts] == [1] * HOSTS
