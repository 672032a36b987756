"""The directory of a store that hosts join: who founds it, and whom its table knows. Real hosts."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import cbor2
import httpx
import pytest
import trio
from structlog.testing import capture_logs

from multiraft import Member, Role
from multiraft.cluster.bootstrap.directory import DirectoryFounding
from multiraft.cluster.bootstrap.homes import STRANGE
from multiraft.cluster.control.reconciler import Reconciler
from multiraft.cluster.machine.machines import DIRECTORY, Directory
from multiraft.engine.groups.host_state import as_keeper
from multiraft.engine.groups.later import Later
from multiraft.kv.config import members_of
from multiraft.kv.ranges import FIRST_GROUP, Ranges
from multiraft.kv.serve import Served, open_kv
from multiraft.ranges import StoreState
from tests.cluster.test_any_key import until
from tests.kv.hosts import config, free_addresses, open_one, wait_ready


async def test_hosts_that_the_table_lacks_are_named_at_the_next_start(tmp_path: Path) -> None:
    """The founders may have ended before they named a dead host: nobody would make its copies anew."""
    first, second, dead = free_addresses(3)
    old, new = config(tmp_path / "old", listen=first), config(tmp_path / "new", listen=second)
    with trio.fail_after(60):
        async with open_kv(old) as served, open_kv(new, join=[first]):
            with as_keeper():
                await served.host.group(FIRST_GROUP).add_member(Member(0, dead, Role.LEARNER))
        async with open_kv(old), open_kv(new, join=[first]) as other:
            directory = other.host.group(DIRECTORY).machine
            assert isinstance(directory, Directory)
            while dead not in directory.table.places():  # noqa: ASYNC110 - it comes with the log
                await trio.sleep(0.05)


async def test_a_host_that_was_alone_elsewhere_is_joined(tmp_path: Path) -> None:
    """As a store that began on a loopback address, and gets a second machine."""
    before, now, second = free_addresses(3)
    async with open_one(config(tmp_path / "old", listen=before)) as (_, client):
        (await client.put("/kv/a", content="1")).raise_for_status()
    async with (
        open_one(config(tmp_path / "old", listen=now)),
        open_kv(config(tmp_path / "new", listen=second), join=[now]) as other,
        httpx.AsyncClient(base_url=f"http://{other.http}", trust_env=False, timeout=30) as client,
    ):
        assert (await client.get("/kv/a")).text == "1"


def say_as_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """Earlier versions said only the first part of it, as all backups of such a cluster do."""
    name = DirectoryFounding._proposed

    def proposed(*of: Any) -> bytes:
        return cbor2.dumps(cbor2.loads(name(*of)))

    monkeypatch.setattr(DirectoryFounding, "_proposed", proposed)


@pytest.mark.slow
@pytest.mark.parametrize("earlier", [True, False])
async def test_a_store_from_a_backup_never_joins_the_cluster_that_it_was_taken_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, earlier: bool
) -> None:
    """That cluster would take the old state for the newest one, and lose what was written since."""
    first, second, third, fourth = free_addresses(4)
    old, new = config(tmp_path / "old", listen=first), config(tmp_path / "new", listen=second)
    restored = config(tmp_path / "restored", listen=third)
    if earlier:
        say_as_before(monkeypatch)
    with trio.fail_after(60):
        async with open_kv(old) as served, open_kv(new, join=[first]):
            monkeypatch.undo()
            said: Any = StoreState().founders(served.host.group(FIRST_GROUP))
            generation, _ = cbor2.loads(said)  # as earlier versions read it
            assert generation == served.host.group(DIRECTORY).generation
            saved = await served.host.group(FIRST_GROUP).snapshot()
            async with open_kv(restored, join=True) as again:
                await again.host.restore_group(FIRST_GROUP, snapshot=saved.path)
            async with (
                open_kv(restored) as again,
                open_kv(config(tmp_path / "further", listen=fourth), join=[third]) as further,
            ):
                for host, hosts in ((again.host, {third, fourth}), (served.host, {first, second})):
                    directory = host.group(DIRECTORY).machine
                    assert isinstance(directory, Directory)
                    assert directory.table.places().keys() == hosts
                assert further.host.group(DIRECTORY).generation == again.host.group(DIRECTORY).generation


async def test_an_old_state_that_others_carry_by_now_stays_outside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing there says whose founders these are, where an earlier version named them."""
    first, second, third = free_addresses(3)
    old, new = config(tmp_path / "old", listen=first), config(tmp_path / "new", listen=second)
    restored = config(tmp_path / "restored", listen=third)
    say_as_before(monkeypatch)
    with trio.fail_after(60), capture_logs() as lines:
        async with open_kv(old) as served, open_kv(new, join=[first]):
            saved = await served.host.group(FIRST_GROUP).snapshot()
            async with (
                open_kv(restored, join=True) as again,
                open_kv(config(tmp_path / "further"), join=True) as further,
            ):
                await again.host.restore_group(FIRST_GROUP, snapshot=saved.path)
                await further.host.join_group(FIRST_GROUP, third, role=Role.LEARNER)
            async with open_kv(restored):
                while not any(STRANGE in line.get("reason", "") for line in lines):  # noqa: ASYNC110
                    await trio.sleep(0.05)
            directory = served.host.group(DIRECTORY).machine
            assert isinstance(directory, Directory)
            assert directory.table.places().keys() == {first, second}


async def move_first_group(by: Served, to: str, *leaves: Served) -> None:
    async with httpx.AsyncClient(base_url=f"http://{by.http}/admin/cluster/", trust_env=False) as client:
        for what, body in (("settings", {"paused": True}), ("move", {"group": FIRST_GROUP, "to": [to]})):
            assert (await client.post(what, json=body)).status_code == 200
    await until(lambda: all(FIRST_GROUP not in each.host.groups for each in leaves))


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [pytest.param(False, marks=pytest.mark.release), True])
async def test_a_host_that_missed_the_founding_joins_when_the_first_group_has_left_all_it_knows(
    tmp_path: Path, restarted: bool
) -> None:
    *peers, later = free_addresses(4)
    *settings, last = (config(tmp_path / each, listen=each, tick_interval_s=0.1) for each in (*peers, later))
    opened = [partial(open_one, each, members=members_of(peers)) for each in settings]
    joining = partial(open_kv, last, join=[peers[0]])

    async def come_back() -> None:
        async with opened[2]() as (c, its_client):
            await until(lambda: DIRECTORY in c.host.groups and FIRST_GROUP not in c.host.groups)
            await wait_ready(its_client)
            assert (await its_client.get("/kv/a")).content == b"1"

    with trio.fail_after(200):
        async with opened[0]() as (a, client), opened[1]() as (b, second):
            async with opened[2]() as (_, its_client):
                await wait_ready(client, second, its_client)  # each needs both others to bootstrap
                assert (await client.put("/kv/a", content=b"1")).status_code == 204
            async with joining():
                await move_first_group(a, later, a, b)
                if not restarted:
                    await come_back()
        if restarted:  # then nobody remembers that its member was removed
            async with opened[0](), opened[1](), joining():
                await come_back()


@pytest.mark.slow
async def test_a_host_gets_ready_with_a_removed_member_of_the_first_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ended before it had deleted that copy, and the group's new host is down. The others are well."""
    first, second = free_addresses(2)
    monkeypatch.setattr(Reconciler, "_delete", lambda *_: Later.of("not yet"))
    with trio.fail_after(60):
        async with open_one(tmp_path / "a", listen=first) as (a, client):
            await wait_ready(client)
            async with open_kv(config(tmp_path / "b", listen=second), join=[first]):
                await move_first_group(a, second)
                await until(lambda: a.host.groups[FIRST_GROUP].removed is not None)
                assert a.host.removed_from == {FIRST_GROUP}
        async with open_one(tmp_path / "a", listen=first) as (a, client):
            await wait_ready(client)
            assert a.host.removed_from == {FIRST_GROUP}
            assert (await client.get("/kv/x")).status_code == 404


@pytest.mark.slow
async def test_a_host_that_was_given_its_groups_by_hand_starts_without_the_first(tmp_path: Path) -> None:
    first, second, third = free_addresses(3)
    by_hand = config(tmp_path / "second", listen=second)
    with trio.fail_after(100):
        async with open_one(tmp_path / "first", listen=first, ranges=Ranges()) as (a, client):
            await wait_ready(client)
            async with open_kv(by_hand, join=True) as b:
                await b.host.join_group(FIRST_GROUP, first)
                async with open_kv(config(tmp_path / "third", listen=third), join=[first]):
                    await until(lambda: DIRECTORY in b.host.groups)
                    await move_first_group(a, first, b)
            async with open_kv(by_hand, join=True) as again:
                client.base_url = httpx.URL(f"http://{again.http}")
                await wait_ready(client)
