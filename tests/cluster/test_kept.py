"""A cluster keeps its groups itself: programs and people place them through it, and mend what it cannot."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Lock

import attrs
import cbor2
import httpx
import pytest
import trio
from structlog.testing import capture_logs

from multiraft import (
    ConfigError,
    MembershipRejected,
    ProposalDropped,
    StateMachineFailed,
    open_host,
)
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.bootstrap.identity import FORCED, OTHER
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import TAGS
from multiraft.cluster.planning.status import UNLED
from multiraft.types import Entry, Member, Role
from tests.cluster.test_any_key import Words, until, words
from tests.host.gate import Gated
from tests.host.helpers import config
from tests.kv.hosts import free_addresses

pytestmark = pytest.mark.slow


class Fussy(Words):
    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        if entries[0].data == b"no":
            raise ValueError("a word it does not like")
        return super().apply(entries)


async def test_a_group_that_is_stopped_says_why(tmp_path: Path) -> None:
    """At once: else it seems as if its hosts were lost."""
    given = ClusterConfig(host=config(tmp_path, leader_wait_s=600))
    async with open_cluster(given, lambda _: Fussy()) as cluster:
        with pytest.raises(StateMachineFailed):
            await cluster.propose(b"a", b"no")
        with pytest.raises(StateMachineFailed, match=r"stopped .*: group 1: apply raised .*does not like"):
            await cluster.propose(b"a", b"yes")


async def test_a_group_that_is_stopped_gives_way_to_a_file(tmp_path: Path) -> None:
    """What it stopped of may be in its log for good."""
    async with open_cluster(ClusterConfig(host=config(tmp_path)), lambda _: Fussy()) as cluster:
        await until(lambda: cluster.router.table.complete)
        assert await cluster.propose(b"a", b"yes") == 1
        saved = shutil.copy((await cluster.host.group(1).snapshot()).path, tmp_path)
        with pytest.raises(StateMachineFailed):
            await cluster.propose(b"a", b"no")
        await cluster.host.remove_group(1)
        await cluster.host.restore_group(1, snapshot=saved)
        assert await cluster.propose(b"a", b"yes") == 2


async def test_what_is_left_of_a_group_that_went_on_alone_elsewhere_can_be_removed(tmp_path: Path) -> None:
    """The cluster leaves that to people: it has another history, and may have what the other one lacks."""
    async with open_cluster(ClusterConfig(host=config(tmp_path)), words) as cluster:
        await until(lambda: cluster.router.table.complete)
        with pytest.raises(MembershipRejected):
            await cluster.host.remove_group(1)
        table = cluster.router.table
        table.groups[1] = attrs.evolve(
            table.groups[1], stamp=(TAGS + (cluster.host.group(1).generation + 1) % TAGS, 1)
        )
        await cluster.host.remove_group(1)


async def test_what_comes_past_the_cluster_never_enters_a_log(tmp_path: Path) -> None:
    """No machine behind `open_cluster` could read it: the group would stop on every host, at every start."""
    async with open_cluster(ClusterConfig(host=config(tmp_path)), words) as cluster:
        for group in cluster.host.groups.values():
            for raw in (b"", b"word", b"\x83", cbor2.dumps([2, b"a", b"word"])):
                with pytest.raises(ProposalDropped, match="managed by a cluster; use `Cluster"):
                    await group.propose(raw)
        assert await cluster.propose(b"a", b"word") == 1


async def test_a_folder_is_opened_as_what_it_is(tmp_path: Path) -> None:
    """A program's machines cannot read what a cluster has proposed, nor a cluster's what a program has."""
    own, kept = config(tmp_path / "own"), config(tmp_path / "kept")
    async with open_cluster(ClusterConfig(host=kept), words) as cluster:
        await cluster.propose(b"a", b"word")
    async with open_host(own, words) as host:
        await (await host.create_group(1)).propose(b"word")
    with pytest.raises(ConfigError, match="kept belongs to a cluster: use open_cluster"):
        async with open_host(kept, words):
            pass
    with pytest.raises(ConfigError, match="own has manually placed groups: use open_host"):
        async with open_cluster(ClusterConfig(host=own), words):
            pass
    async with open_host(own, words) as host, open_cluster(ClusterConfig(host=kept), words) as cluster:
        assert await host.group(1).propose(b"word") == await cluster.propose(b"a", b"word") == 2


class Held(Gated, Words):
    """It can be held up, in its worker thread."""


class OneStore:
    """For all machines, which have one transaction at a time."""

    def __init__(self) -> None:
        self.machine = Held()
        self.batches = Lock()

    def __call__(self, _: int) -> Held:
        return self.machine

    @contextmanager
    def batch(self) -> Iterator[None]:
        assert self.batches.acquire(blocking=False), "a transaction within a transaction"
        try:
            yield
        finally:
            self.batches.release()


async def test_the_table_needs_no_turn_at_the_store_of_the_program(tmp_path: Path) -> None:
    """It changes while the program's machines, in their thread, have a transaction open."""
    store = OneStore()
    async with open_cluster(ClusterConfig(host=config(tmp_path)), store) as cluster:
        gate = store.machine.gate
        gate.shut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.propose, b"a", b"word")
            try:
                await until(lambda: gate.waiting)
                await cluster.configure(copies=1)
            finally:
                gate.open()
        assert await cluster.propose(b"a", b"word") == 2


async def test_a_leader_that_may_have_lost_all_others_can_be_forced_to_go_on(tmp_path: Path) -> None:
    """Without `check_quorum` it never says so itself, and nothing else would help its group."""
    given = ClusterConfig(host=config(tmp_path, check_quorum=False))
    async with open_cluster(given, words) as cluster:
        assert await cluster.propose(b"a", b"word") == 1
        await cluster.host.force_new_group(1)
        assert await cluster.propose(b"a", b"word") == 2


async def test_members_are_changed_through_the_cluster_alone(tmp_path: Path) -> None:
    """By hand it would be undone a moment later; or the only copy would be lost, and its keys with it."""
    given = attrs.evolve(config(tmp_path), http="127.0.0.1:0")
    async with (
        open_cluster(ClusterConfig(host=given), words) as cluster,
        httpx.AsyncClient(verify=False) as client,
    ):
        await until(lambda: cluster.router.table.complete)
        admin = f"http://{cluster.host.http_address}/admin"
        host, group = cluster.host, cluster.host.group(1)
        member = group.member_id
        for call in (
            partial(host.remove_group, 1),
            partial(host.remove_group, DIRECTORY),
            partial(host.join_group, 1, host.address),
            partial(host.create_group, 500),
            partial(host.force_new_group, 1),
            partial(group.add_member, Member(0, "127.0.0.1:1", Role.LEARNER)),
            partial(group.update_member, member, address="127.0.0.1:1"),
            group.leave,
        ):
            with pytest.raises(MembershipRejected, match="use `multiraft cluster move`, `drain` or `remove`"):
                await call()
        for path, body in (("members/demote", {"member": member}), ("leave", {}), ("remove", {})):
            answer = await client.post(f"{admin}/groups/1/{path}", json=body)
            assert answer.status_code == 409
            assert "use `multiraft cluster move`, `drain` or `remove`" in answer.json()["reason"]
        assert (await client.post(f"{admin}/groups/1/snapshot", json={})).status_code == 200
        answer = await client.post(f"{admin}/cluster/settings", json={"copies": 1})
        assert answer.json()["settings"]["copies"] == 1
        wrong: list[tuple[str, object, str]] = [
            ("settings", {"copys": 1}, "copys: is not a cluster setting"),
            ("drain", {"host": 7}, "there is no host 7"),
            ("drain", {}, 'give a host by its number or address: {"host": 2}'),
            ("remove", {"host": 1}, "a host cannot remove itself"),
            ("move", {"group": 1, "to": [1.5]}, "give a group and its hosts"),
            ("resume", [], "the body has to be a JSON object"),
        ]
        for what, told, reason in wrong:
            answer = await client.post(f"{admin}/cluster/{what}", json=told)
            assert 400 <= answer.status_code < 500
            assert reason in answer.json()["reason"]


async def test_nobody_is_told_to_empty_a_folder_when_the_directory_was_forced(tmp_path: Path) -> None:
    """That folder has one of the few copies that are left."""
    first, second, third = free_addresses(3)
    joining = ClusterConfig(host=config(tmp_path / "b", listen=second), join=[first])
    with trio.fail_after(60):
        async with open_cluster(ClusterConfig(host=config(tmp_path / "a", listen=first)), words) as cluster:
            last = ClusterConfig(host=config(tmp_path / "c", listen=third), join=[first])
            async with open_cluster(joining, words) as b, open_cluster(last, words):
                directory = cluster.host.group(DIRECTORY)
                await until(lambda: sum(each.role is Role.VOTER for each in directory.members.values()) == 3)
                await until(lambda: 1 in b.host.groups and bool(b.host.group(1).members))
            await until(lambda: UNLED in cluster.status().warnings)
            for group in (1, DIRECTORY):
                await cluster.host.force_new_group(group)
            with capture_logs() as lines:
                async with open_cluster(joining, words):
                    await until(lambda: any(line["event"] in (FORCED, OTHER) for line in lines))
    assert all(line["event"] != OTHER for line in lines)
