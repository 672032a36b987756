"""What `multiraft backup` saved of a cluster is what a new one begins with."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

import attrs
import httpx
import pytest
import trio

from multiraft import (
    ConfigError,
    EntriesCompacted,
    Entry,
    HostConfig,
    MembershipRejected,
    RangeChanged,
    StateMachine,
)
from multiraft.cli import main
from multiraft.cluster import Cluster, ClusterConfig, open_cluster
from multiraft.cluster.routing.routes import BARRIER
from multiraft.engine.groups.host_state import as_keeper
from multiraft.kv.serve import open_kv
from tests.kv.hosts import free_addresses
from tests.processes.joined import command, processes, until, write
from tests.processes.launcher import ServeHost
from tests.processes.test_splits import Shelves

pytestmark = pytest.mark.slow

NAMES = [b"ann", b"kim", b"zoe"]


class Names(StateMachine):
    """Everything that was proposed."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def apply(self, entries: Sequence[Entry]) -> list[None]:
        self.names += [entry.data.decode() for entry in entries]
        return [None] * len(entries)

    def query(self, request: object) -> list[str]:
        return [name for name in self.names if name.startswith(str(request))]

    def snapshot(self) -> list[bytes]:
        return [json.dumps(self.names).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.names = json.loads(b"".join(chunks))


def config(data_dir: Path, restore: Path | None = None, join: Sequence[str] = ()) -> ClusterConfig:
    host = HostConfig(data_dir=str(data_dir), listen="127.0.0.1:0", http="127.0.0.1:0", tick_interval_s=0.05)
    boundaries = [b"h", b"p"] if restore is None else []
    return ClusterConfig(
        host=host, boundaries=boundaries, join=join, restore=None if restore is None else str(restore)
    )


async def save(cluster: Cluster, folder: Path, *flags: str) -> int:
    line = ["backup", str(folder), "--host", str(cluster.host.http_address), *flags]
    return await trio.to_thread.run_sync(main.run, line)


@pytest.fixture
async def backup(tmp_path: Path) -> Path:
    """Of three groups, each with a name."""
    folder = tmp_path / "backup"
    async with open_cluster(config(tmp_path / "a"), lambda _: Names()) as cluster:
        for name in NAMES:
            await cluster.propose(name, name)
        assert await save(cluster, folder) == 0
    return folder


async def test_a_new_cluster_begins_with_a_backup(tmp_path: Path, backup: Path) -> None:
    """And others join it; a start after that takes nothing from the backup any more."""
    async with open_cluster(config(tmp_path / "b", backup), lambda _: Names()) as cluster:
        for name in NAMES:
            assert await cluster.query(name, name.decode()) == [name.decode()]
        await cluster.propose(b"ann", b"ann again")
        joining = config(tmp_path / "c", join=[cluster.host.address])
        async with open_cluster(joining, lambda _: Names()) as other:
            assert await other.query(b"zoe", "z") == ["zoe"]
    shutil.rmtree(backup)
    async with open_cluster(config(tmp_path / "b", backup), lambda _: Names()) as cluster:
        with trio.fail_after(60):
            while await cluster.query(b"ann", "a", stale=True) != ["ann", "ann again"]:  # noqa: ASYNC110
                await trio.sleep(0.05)


async def test_a_restored_host_stops_when_the_old_cluster_returns(tmp_path: Path, backup: Path) -> None:
    def at(address: str, settings: ClusterConfig) -> ClusterConfig:
        return attrs.evolve(settings, host=attrs.evolve(settings.host, listen=address))

    first, second = free_addresses(2)
    other = at(second, config(tmp_path / "other", join=[first]))
    async with (
        open_cluster(at(first, config(tmp_path / "old")), lambda _: Names()),
        open_cluster(other, lambda _: Names()),
    ):
        pass
    with trio.fail_after(60), pytest.raises(ConfigError, match="another cluster knows this host"):
        async with (
            open_cluster(at(first, config(tmp_path / "b", backup)), lambda _: Names()),
            open_cluster(other, lambda _: Names()),
        ):
            await trio.sleep_forever()


async def test_no_reader_resumes_from_an_index_that_a_restore_has_lost(tmp_path: Path, backup: Path) -> None:
    lost = []
    for folder, restore in (("a", None), ("b", backup), ("c", backup)):
        async with open_cluster(config(tmp_path / folder, restore), lambda _: Names()) as cluster:
            for _ in range(10 + 5 * len(lost)):
                await cluster.propose(b"ann", b"more")
            for index in lost:
                with pytest.raises((EntriesCompacted, RangeChanged)):
                    await anext(cluster.entries(b"ann", after=index, group=1))
            lost.append(cluster.host.group(1).applied)


async def test_nor_in_a_range_that_was_created_after_the_backup(tmp_path: Path) -> None:
    explicit = attrs.evolve(config(tmp_path / "a"), boundaries=[], ranges="explicit")
    async with open_cluster(explicit, lambda _: Names()) as cluster:
        await cluster.create_range(b"a", b"b")
        assert await save(cluster, tmp_path / "backup") == 0
        group = await cluster.create_range(b"k", b"l")
        await cluster.propose(b"kim", b"lost")
        lost = cluster.host.group(group).applied
    async with open_cluster(config(tmp_path / "b", tmp_path / "backup"), lambda _: Names()) as cluster:
        await cluster.create_range(b"k", b"l")
        await cluster.propose_many([(b"kim", b"new")] * 10)
        with pytest.raises(RangeChanged, match="dropped"):
            await anext(cluster.entries(b"kim", after=lost))


@pytest.mark.parametrize(
    ("lost", "reason"),
    [((1,), "from b'' on"), ((2,), "from b'h' on"), ((3,), "from b'p' on"), ((1, 2, 3), "no backup in it")],
)
async def test_a_backup_that_lacks_keys_is_refused(
    tmp_path: Path, backup: Path, lost: tuple[int, ...], reason: str
) -> None:
    for group in lost:
        (backup / f"{group}.snap").unlink()
    with pytest.raises(ConfigError, match=reason):
        async with open_cluster(config(tmp_path / "b", backup), lambda _: Names()):
            pass
    assert not [*(tmp_path / "b").rglob("*.snap")], "nothing was restored"


async def test_an_old_state_never_answers_for_keys_that_another_group_has(
    tmp_path: Path, backup: Path
) -> None:
    """A copy under another id would get the requests of the group itself. One that was lost comes back."""
    file = backup / "1.snap"
    async with open_cluster(config(tmp_path / "a"), lambda _: Names()) as cluster:
        with pytest.raises(MembershipRejected, match="group 1 of this cluster has keys"):
            await cluster.host.restore_group(777, snapshot=file)
        assert 777 not in cluster.host.groups
        async with open_cluster(
            config(tmp_path / "b", join=[cluster.host.address]), lambda _: Names()
        ) as other:
            await cluster.configure(copies=1, paused=True)
            await cluster.move(1, [1])
            with trio.fail_after(60):
                while 1 in other.host.groups:  # noqa: ASYNC110 - nothing sets an event
                    await trio.sleep(0.05)
            with pytest.raises(MembershipRejected, match="group 1 of this cluster has keys"):
                await other.host.restore_group(1, snapshot=file)
            with pytest.raises(MembershipRejected, match="manages the members of group 1"):
                await other.host.create_group(1)  # nor does an empty one
            del cluster.router.verbs[BARRIER]  # so that it answers with an error
            with pytest.raises(MembershipRejected, match="group 1 may be at work"):
                await other.host.restore_group(1, snapshot=file)
            with as_keeper():
                await cluster.host.remove_group(1)
            await cluster.host.restore_group(1, snapshot=file)
            assert await other.query(b"ann", "a") == ["ann"]


async def test_files_of_different_times_are_no_backup(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A folder that is used again has all of a group that has divided since, and its later half as well."""
    folder = tmp_path / "latest"
    host = HostConfig(data_dir=str(tmp_path / "a"), listen="127.0.0.1:0", http="127.0.0.1:0")
    async with open_kv(host) as served:

        async def run(*line: object) -> int:
            words = [*map(str, line), "--host", served.http]
            return await trio.to_thread.run_sync(main.run, words)

        assert await run("backup", folder, "--per-group") == 0
        assert await run("split", 1, "--at", "m", "--id", 2) == 0
        assert await run("backup", tmp_path / "later", "--per-group") == 0
        shutil.copy(tmp_path / "later/2.snap", folder)  # as earlier releases did
        (folder / "sources.json").unlink()
        assert await run("backup", folder) == 1
        assert "Use a new directory" in capsys.readouterr().err
        assert await run("restore", folder) == 1
        error = capsys.readouterr().err
        assert "groups 1 and 2 have some of the same keys" in error
        assert "restore another backup" in error


async def test_a_backup_says_what_it_lacks(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Groups that only other hosts have. A further turn saves what was merged meanwhile."""
    whole, late = tmp_path / "whole", tmp_path / "late"
    async with open_cluster(config(tmp_path / "a"), lambda _: Shelves()) as one:
        await one.configure(paused=True)
        joining = config(tmp_path / "b", join=[one.host.address])
        async with open_cluster(joining, lambda _: Shelves()) as other:
            await one.move(3, [2])
            with trio.fail_after(60):
                while 3 in one.host.groups or 3 not in other.host.groups:  # noqa: ASYNC110
                    await trio.sleep(0.05)
            for folder in (whole, late):
                assert await save(one, folder, "--per-group") == 3
                assert "other hosts have 1 group more" in capsys.readouterr().out
            assert await save(other, whole, "--per-group") == 0
            await one.move(3, [1])
            with trio.fail_after(60):
                while 3 in other.host.groups:  # noqa: ASYNC110
                    await trio.sleep(0.05)
                await one.merge(b"p")
                while 3 in one.router.table.groups:  # noqa: ASYNC110
                    await trio.sleep(0.05)
            assert await save(one, late, "--per-group") == 0
    assert sorted(each.name for each in late.glob("*.snap")) == ["1.snap", "2.snap"]
    assert await trio.to_thread.run_sync(main.run, ["verify", str(late)]) == 0


async def test_a_damaged_file_is_named(tmp_path: Path, backup: Path) -> None:
    (backup / "2.snap").write_bytes(b"no snapshot")
    with pytest.raises(ConfigError, match=r"group 2: .*2\.snap"):
        async with open_cluster(config(tmp_path / "b", backup), lambda _: Names()):
            pass
    assert not [*(tmp_path / "b").rglob("*.snap")], "nothing was restored"


@pytest.mark.waits
@pytest.mark.smoke
async def test_a_store_is_restored_as_the_page_says(tmp_path: Path) -> None:
    """docs/backup.md: on a host that makes no groups, which then is a cluster that others join."""
    folder, groups = tmp_path / "saved", ("--groups", "4")
    async with processes(tmp_path, 3) as (hosts, client):
        old, new, further = hosts
        old.start(*groups)
        for name in ("ann", "zoe"):
            await write(client, old, name, name)
        saved = await command("backup", folder, "--host", old.http)
        assert saved["changed"] == [1, 2, 3, 4]
        old.kill()

        async def has_both(host: ServeHost) -> None:
            for name in ("ann", "zoe"):
                await until(partial(reads, client, host, name))

        new.start("--join", *groups)
        await until(lambda: answers(client, new))
        await command("restore", folder, "--host", new.http)
        await has_both(new)
        new.kill()
        new.start(*groups)
        further.start("--join", new.address)
        await has_both(further)


async def answers(client: httpx.AsyncClient, host: ServeHost) -> bool:
    return (await client.get(f"http://{host.http}/admin/status")).status_code == 200


async def reads(client: httpx.AsyncClient, host: ServeHost, name: str) -> bool:
    return (await client.get(f"http://{host.http}/kv/{name}")).text == name
