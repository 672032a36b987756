"""A backup into a complete one fails."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from unittest.mock import Mock

import pytest

from multiraft import ConfigError, Member
from multiraft.cli.backup_sources import Sources, add_source, read_sources
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.kv.serve import open_kv
from multiraft.ranges import open_database
from tests.api.programs import create_on, until
from tests.cli.test_backup import cli, contents, create, host_config, plain_hosts
from tests.kv.hosts import config, free_addresses
from tests.served.machines import Tally

pytestmark = pytest.mark.slow
every_kind = pytest.mark.parametrize("kind", ["database", "peers", "machines", "per-group", "plain"])


@asynccontextmanager
async def hosts_of(kind, path, names="ab"):
    """Yields the arguments of `multiraft backup` for each host."""
    async with AsyncExitStack() as stack:
        hosts, enter = [], stack.enter_async_context
        if kind == "plain":
            await create_on(hosts := await enter(plain_hosts(path, names)), 5)
        elif kind == "peers":
            members = [Member(*each) for each in enumerate(free_addresses(len(names)), 1)]
            for each in members:
                served = await enter(
                    open_kv(config(path / str(each.id), listen=each.address), members=members, groups=2)
                )
                hosts.append(served.host)
            await until(lambda: all(len(host.groups) >= 2 for host in hosts))
        else:
            for name in names:
                settings = ClusterConfig(host=host_config(path / name), join=[each.address for each in hosts])
                if kind == "machines":
                    hosts.append((await enter(open_cluster(settings, Tally))).host)
                else:
                    hosts.append((await enter(open_database(settings))).cluster.host)
        yield [["--host", each.http_address, *["--per-group"] * (kind == "per-group")] for each in hosts]


@every_kind
async def test_it_fails_through_every_host(tmp_path, kind):
    backup = partial(cli, "backup", folder := tmp_path / "backup")
    async with hosts_of(kind, tmp_path / "ours") as (a, b):
        assert await backup(*a) == 0
        assert await backup(*a) == 1
        before = contents(folder)
        async with hosts_of(kind, tmp_path / "other") as (stranger, _):
            assert await backup(*stranger) == 1
        assert await backup("--host", *free_addresses(1)) != 0
        assert await backup(*b) == 1
        assert contents(folder) == before
        (folder / "sources.json").unlink(missing_ok=True)  # as a release before 0.6 left it
        assert [await backup(*each) for each in (a, b)] == [1, 1]
        for file in (*folder.glob("*.snap"), folder / "manifest.json", folder / "groups.json"):
            file.unlink(missing_ok=True)  # a script that deletes only the files that it knows
        assert [await backup(*each) for each in (a, b)] == [0, 1]
    assert await cli("verify", folder) == 0


async def test_a_new_group_does_not_hide_that_the_others_are_old(tmp_path):
    async with plain_hosts(tmp_path, "a") as (host,):
        for group, status in ((5, 0), (6, 1)):
            await create(host, group)
            assert await cli("backup", tmp_path / "backup", "--host", host.http_address) == status


async def test_a_per_group_run_adds_no_new_range_to_a_whole_backup(tmp_path):
    settings = ClusterConfig(host=host_config(tmp_path / "a"), ranges="explicit")
    async with open_cluster(settings, Tally) as cluster:
        backup = partial(cli, "backup", tmp_path / "backup", "--host", cluster.host.http_address)
        await cluster.create_range(b"a", b"b")
        assert await backup() == 0
        await cluster.create_range(b"b", b"c")
        assert await backup("--per-group") == 1


async def test_a_run_with_nothing_to_add_confirms_a_backup_that_was_not_known_to_be_complete(
    tmp_path, monkeypatch
):
    backup = partial(cli, "backup", tmp_path / "backup")
    async with hosts_of("per-group", tmp_path, "a") as (a,):
        with monkeypatch.context() as patch:  # the run ends just after its last file
            patch.setattr("multiraft.cli.backup._check_keys", Mock(side_effect=ConfigError("FOLDER", "lost")))
            assert await backup(*a) != 0
        assert [await backup(*a) for _ in range(2)] == [0, 1]


def test_format_1_of_the_sources(tmp_path):
    file, text = tmp_path / "sources.json", '{"format": 1, "hosts": {"a:1": "c/7/"}, "complete": true}'
    add_source(tmp_path, "a:1", "c/7/", complete=True)
    assert file.read_text() == text
    assert read_sources(tmp_path) == Sources({"a:1": "c/7/"}, complete=True)
    for bad, reason in (
        (text[:-1], "damaged"),
        ('{"format": 1, "hosts": 1}', "damaged"),
        ('{"format": 2}', "later"),
    ):
        file.write_text(bad)
        with pytest.raises(ConfigError, match=reason):
            read_sources(tmp_path)
