"""What the cluster's table says of a host follows what the host is told when it starts."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
import trio

from multiraft import HostConfig
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.bootstrap.registration import put_host
from multiraft.cluster.control.reconciler import propose
from tests.api.programs import Ledger
from tests.cluster.test_any_key import until, words
from tests.kv.hosts import free_addresses

pytestmark = pytest.mark.slow


async def test_a_zone_that_no_host_may_have_is_corrected_in_the_table(tmp_path: Path) -> None:
    """Earlier versions took any name."""
    (address,) = free_addresses(1)
    host = HostConfig(data_dir=str(tmp_path / "a"), listen=address, tick_interval_s=0.05)
    given = ClusterConfig(host=host, zone="east", machine="m")
    with trio.fail_after(60):
        async with open_cluster(given, lambda _: Ledger()) as cluster:
            await cluster.configure()
            before = attrs.astuple(given.site)
            await propose(cluster.router, "host", cluster.host.id, address, "east\n", *before[1:])
            assert [each.zone for each in cluster.hosts.values()] == ["east\n"]
        async with open_cluster(given, lambda _: Ledger()) as cluster:
            while [each.zone for each in cluster.hosts.values()] != ["east"]:  # noqa: ASYNC110 - no event
                await trio.sleep(0.05)


async def test_a_cluster_begins_with_many_groups_however_long_their_keys_are(tmp_path: Path) -> None:
    """Their rows are more than one proposal may have."""
    host = HostConfig(data_dir=str(tmp_path / "a"), listen="127.0.0.1:0", tick_interval_s=0.05)
    boundaries = [b"%04d" % number + bytes(2000) for number in range(300)]
    with trio.fail_after(60):
        async with open_cluster(
            ClusterConfig(host=host, boundaries=boundaries), lambda _: Ledger()
        ) as cluster:
            assert len(cluster.router.table.groups) == 301


async def test_a_host_that_was_displaced_is_kept(tmp_path: Path) -> None:
    first, second = free_addresses(2)
    hosts = [
        HostConfig(data_dir=str(tmp_path / each[-5:]), listen=each, tick_interval_s=0.05)
        for each in (first, second)
    ]
    with trio.fail_after(60):
        async with (
            open_cluster(ClusterConfig(host=hosts[0], machine="a"), lambda _: Ledger()) as cluster,
            open_cluster(
                ClusterConfig(host=hosts[1], join=[first], machine="b"), lambda _: Ledger()
            ) as other,
        ):
            for id_, address in ((7, "127.0.0.1:1"), (8, "127.0.0.1:2")):
                await put_host(cluster.router, id_, address, "", "c", 1.0)
            # This host's table may not have them yet.
            await put_host(other.router, 7, "127.0.0.1:2", "", "c", 1.0)
            assert {each.id for each in other.hosts.values()} - {cluster.host.id, other.host.id} == {7, 8}


async def test_rows_are_reported_in_proposals_that_each_host_takes(tmp_path: Path) -> None:
    """Settings may differ. With one that was too large nothing more would ever be reported."""
    first, second = free_addresses(2)
    boundaries = [b"%04d" % number + bytes(12_000) for number in range(12)]
    one = HostConfig(data_dir=str(tmp_path / "a"), listen=first, tick_interval_s=0.05)
    two = HostConfig(
        data_dir=str(tmp_path / "b"), listen=second, tick_interval_s=0.05, max_proposal_bytes=60_000
    )
    with trio.fail_after(60):
        async with (
            open_cluster(ClusterConfig(host=one, boundaries=boundaries, machine="a"), words) as cluster,
            open_cluster(ClusterConfig(host=two, join=[first], machine="b"), words),
        ):
            await cluster.configure(ready_after_s=0)
            await until(lambda: all(len(each.members) == 2 for each in cluster.router.table.groups.values()))
