"""A cluster's group that went on alone, or was restored, is one like all others afterwards."""

from __future__ import annotations

import shutil
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest
import trio

from multiraft.cli.ports import free_ports
from multiraft.cluster import Cluster, ClusterConfig, open_cluster
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import present
from multiraft.types import Role
from tests.cluster.test_any_key import clusters, place, until, words
from tests.host.helpers import config

pytestmark = [pytest.mark.slow, pytest.mark.waits]


def further(folder: Path, address: str, first: Cluster) -> AbstractAsyncContextManager[Cluster]:
    return open_cluster(ClusterConfig(host=config(folder, listen=address), join=[first.host.address]), words)


async def move(cluster: Cluster, *to: int) -> None:
    await cluster.move(1, to)
    await until(lambda: place(cluster, 1) == (tuple(sorted(to)), None))


async def test_an_old_copy_takes_no_writes_and_the_new_group_moves_on(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with trio.fail_after(120):
        async with clusters(tmp_path, 3, boundaries=()) as (first, second, _):
            await first.configure(copies=1, paused=True)
            await until(lambda: all(each.role is Role.VOTER for each in present(first.host.group(DIRECTORY))))
            async with further(tmp_path / "old", address, first):
                await move(first, 4)
                await first.move(1, [4, 1])  # the second one has no vote
                await until(lambda: place(first, 1)[0] == (1, 4) and first.host.group(1).caught_up)
                assert await first.propose(b"a", b"word") == 1
            await until(lambda: first.host.group(1).leader is None or first.host.is_silent(address))
            first.host.group(1).raft.leader = 0  # a learner goes on believing in it
            await first.host.force_new_group(1)
            await move(first, 2)  # whose member knows nothing of that
            await move(first, 3)
            async with further(tmp_path / "old", address, first) as old:
                await until(lambda: "predates a force-new" in (place(old, 1)[1] or ""))
                assert await old.propose(b"a", b"word") == 2
                assert await second.query(b"a", "word") == 2


async def test_a_group_is_restored_from_a_backup_that_is_older_than_its_last_move(tmp_path: Path) -> None:
    with trio.fail_after(120):
        async with clusters(tmp_path, 3, boundaries=()) as (first, second, third):
            await first.configure(copies=1, paused=True)
            await until(lambda: all(each.role is Role.VOTER for each in present(first.host.group(DIRECTORY))))
            await move(first, 1)
            await first.propose(b"a", b"word")
            backup = shutil.copy((await first.host.group(1).snapshot()).path, tmp_path / "backup")
            for number in (4, 5):  # twice, as the second time it takes the place of one that was restored
                async with further(tmp_path / f"lost{number}", "127.0.0.1:0", first):
                    await move(first, number)
                    await until(lambda: 1 not in first.host.groups and 1 not in second.host.groups)
                await second.host.restore_group(1, snapshot=backup)
                await move(first, 2)
                assert await third.query(b"a", "word") == 1
                await first.forget_host(number)
