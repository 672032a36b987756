"""Hosts join a cluster by naming any other, and each finds every key: real hosts in one process."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import cbor2
import httpx
import pytest
import structlog
import trio

from multiraft import (
    ConfigError,
    HostClosed,
    HostConfig,
)
from multiraft.cli.ports import free_ports
from multiraft.cluster import Cluster, ClusterConfig, open_cluster
from multiraft.cluster.control import reconciler
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.model.moves import voters_for
from multiraft.cluster.model.site import Site
from multiraft.cluster.model.table import HostState
from multiraft.cluster.routing import verbs
from multiraft.engine.groups.later import Later
from multiraft.engine.raft.confchange import restore as configuration_of
from multiraft.interfaces import StateMachine
from multiraft.types import Entry, GroupId, Role
from tests.host.helpers import config

pytestmark = pytest.mark.slow


class Words(StateMachine):
    """Counts each word."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        return [self._count(entry.data.decode()) for entry in entries]

    def _count(self, word: str) -> int:
        self.counts[word] = self.counts.get(word, 0) + 1
        return self.counts[word]

    def query(self, request: object) -> object:
        return dict(self.counts) if request is None else self.counts.get(str(request), 0)

    def snapshot(self) -> list[bytes]:
        return [cbor2.dumps(self.counts)]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.counts = cbor2.loads(b"".join(chunks))


def words(_: int) -> Words:
    return Words()


@asynccontextmanager
async def clusters(
    folder: Path,
    count: int,
    boundaries: Sequence[bytes] = (b"m",),
    machines: Callable[[GroupId], StateMachine] | None = None,
) -> AsyncIterator[list[Cluster]]:
    """The first makes the cluster, each other one joins by the one before it. Default: they count words."""
    async with AsyncExitStack() as stack:
        found: list[Cluster] = []
        for number in range(count):
            given = ClusterConfig(
                host=config(folder / str(number)),
                join=[found[-1].host.address] if found else [],
                boundaries=boundaries,
            )
            found.append(await stack.enter_async_context(open_cluster(given, machines or words)))
        yield found


async def until(condition: Callable[[], object], patience_s: float = 60) -> None:
    with trio.fail_after(patience_s):
        while not condition():  # noqa: ASYNC110 - nothing sets an event
            await trio.sleep(0.05)


async def test_hosts_that_carry_nothing_answer_for_every_key(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with clusters(tmp_path, 3) as found:
            await until(lambda: all(each.router.table.complete for each in found))
            for number, cluster in enumerate(found, 1):
                assert await cluster.propose(b"a", b"word") == number
                assert await cluster.propose(b"z", b"word") == number
                assert await cluster.query(b"a", "word") == number
            parts = [(part.start, part.end, part.answer) async for part in found[2].scan(b"b", b"x", "word")]
            assert parts == [(b"b", b"m", 3), (b"m", b"x", 3)]
            assert sorted(found[1].hosts) == [1, 2, 3]
            assert {each.host.address for each in found} == {row.address for row in found[2].hosts.values()}


async def test_members_of_a_change_under_way_are_not_reported(tmp_path: Path) -> None:
    """Those that it removes have a say in what ends it: they must not delete their copies before."""
    async with clusters(tmp_path, 1) as (cluster,):
        await until(lambda: cluster.router.table.complete)
        group = cluster.host.group(1)
        own = group.raft.conf_state()
        group.raft.install(configuration_of(attrs.evolve(own, voters_outgoing=own.voters)))
        assert cluster.reconciler._own_row(group) is None
        group.raft.install(configuration_of(own))
        assert cluster.reconciler._own_row(group) is not None


def are_at(found: Sequence[Cluster], target: Sequence[int]) -> bool:
    """Whether group 1 is on these hosts, and no other, and all hosts know."""
    carrying = [number for number, each in enumerate(found, 1) if 1 in each.host.groups]
    return carrying == target and all(place(each, 1) == (tuple(target), None) for each in found)


def place(cluster: Cluster, group: int) -> tuple[tuple[int, ...], str | None]:
    """Where it is, and what a move waits for there. It is not over before the new copies have their votes."""
    found = next(each for each in cluster.status().groups if each.id == group)
    voters = sum(each.role is Role.VOTER for each in found.members)
    without = None if voters == voters_for(len(found.hosts)) else "new replicas have no vote yet"
    return found.hosts, cluster.reconciler.waits.get(group, without)


async def test_several_proposals_for_a_key_are_applied_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever the group is, and however many they are."""
    async with clusters(tmp_path, 2) as (first, second):
        await first.configure(paused=True)
        await first.move(1, [2])
        await until(partial(are_at, [first, second], [2]))
        many = [(b"a", b"word")] * 20
        assert await second.propose_many(many) == [*range(1, 21)]
        assert await first.propose_many(many) == [*range(21, 41)]
        monkeypatch.setattr(verbs, "AT_ONCE", 7)
        monkeypatch.setattr(verbs, "AT_ONCE_BYTES", 15)
        assert await first.propose_many(many) == [*range(41, 61)]
        with pytest.raises(TypeError, match="a key and data"):
            await first.propose_many([b"ab"])  # type: ignore[list-item]  # what is tested


async def test_after_the_end_every_call_says_at_once_that_the_host_is_closed(tmp_path: Path) -> None:
    async with clusters(tmp_path, 1) as (cluster,):
        await cluster.propose(b"a", b"word")
    with trio.fail_after(5):  # others are looked for during `leader_wait_s`, 10 s
        for call in (
            partial(cluster.propose, b"a", b"word"),
            partial(cluster.query, b"a", "word"),
            partial(cluster.configure, paused=True),
            partial(cluster.split, b"b"),
        ):
            with pytest.raises(HostClosed):
                await call()


async def test_a_table_that_is_wrong_costs_a_way_and_no_error(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with clusters(tmp_path, 3) as found:
            await until(lambda: all(each.router.table.complete for each in found))
            table = found[2].router.table
            one, two = table.groups[1], table.groups[2]
            table.groups[1] = attrs.evolve(one, key_range=two.key_range)
            table.groups[2] = attrs.evolve(two, key_range=one.key_range)
            table._order = None
            wrong = found[2].router.find(b"a")
            assert wrong is not None
            assert wrong.id == 2
            for number in range(1, 4):
                assert await found[2].propose(b"a", b"word") == number
                assert await found[2].query(b"a", "word") == number
            assert await found[0].query(b"z", "word") == 0


async def test_who_asks_to_join_once_more_is_in(tmp_path: Path) -> None:
    """It was stopped in the middle of it, or lost its patience, and has the table since."""
    async with clusters(tmp_path, 2) as (first, second):
        with trio.fail_after(60):
            assert await second.enter([first.host.address], Site())


async def test_a_host_is_not_forgotten_while_the_table_only_hears_of_its_copies(tmp_path: Path) -> None:
    """Leaders say where the copies of their groups are. To whoever removes a dead host that may be late."""
    async with open_cluster(ClusterConfig(host=config(tmp_path)), words) as cluster:
        dead = await reconciler.propose(cluster.router, "host", 7, "127.0.0.1:1", "", "another", 1.0)
        assert dead == 2
        await cluster.mark(dead, HostState.GONE)
        cluster.host.group(DIRECTORY).start_proposal(cbor2.dumps([1, "target", 1, [1, dead]]), Later())
        assert not await cluster.forget_host(dead)
        await cluster.move(1, [1])
        assert await cluster.forget_host(dead)


async def test_where_all_hosts_join_one_is_told_to_begin(tmp_path: Path) -> None:
    """So a host whose disk is not there never makes a second cluster."""
    listen = [f"127.0.0.1:{port}" for port in free_ports(2)]
    http = f"127.0.0.1:{free_ports(1)[0]}"
    hosts = [
        attrs.evolve(config(tmp_path / str(n), listen=address), http=http if n == 0 else None)
        for n, address in enumerate(listen)
    ]
    opened: dict[str, Cluster] = {}

    async def run(host: HostConfig) -> None:
        async with open_cluster(ClusterConfig(host=host, join=listen), words) as cluster:
            opened[host.listen] = cluster
            await trio.sleep_forever()

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, httpx.AsyncClient(verify=False) as client:
            for host in hosts:
                nursery.start_soon(run, host)
            ready: httpx.Response | None = None
            while ready is None or listen[1] not in ready.text:
                with suppress(httpx.TransportError):  # it is still to listen there
                    ready = await client.get(f"http://{http}/ready")
                    assert ready.status_code == 503
                await trio.sleep(0.05)
            assert "not in the cluster yet" in ready.text
            told = await client.post(f"http://{http}/admin/cluster/init", json={})
            assert told.status_code == 200
            await until(lambda: len(opened) == 2)
            assert "not in the cluster yet" not in (await client.get(f"http://{http}/ready")).text
            await until(lambda: all(len(each.hosts) == 2 for each in opened.values()))
            told = await client.post(f"http://{http}/admin/cluster/init", json={})
            assert "in a cluster already" in told.json()["reason"]
            nursery.cancel_scope.cancel()


async def test_hosts_that_are_all_told_to_begin_make_one_cluster(tmp_path: Path) -> None:
    listen, http = ([f"127.0.0.1:{port}" for port in free_ports(3)] for _ in range(2))
    opened: list[Cluster] = []

    async def run(place: int) -> None:
        host = attrs.evolve(config(tmp_path / str(place), listen=listen[place]), http=http[place])
        async with open_cluster(ClusterConfig(host=host, join=listen), words) as cluster:
            opened.append(cluster)
            await trio.sleep_forever()

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, httpx.AsyncClient(verify=False) as client:
            for place in range(3):
                nursery.start_soon(run, place)
            for address in http:
                said = ""
                while "not in a cluster itself" not in said:
                    with suppress(httpx.TransportError):  # it is still to listen there
                        said = (await client.get(f"http://{address}/ready")).text
                    await trio.sleep(0.05)
            async with trio.open_nursery() as asking:
                for address in http:
                    asking.start_soon(partial(client.post, f"http://{address}/admin/cluster/init", json={}))
            await until(lambda: len(opened) == 3)
            assert len({each.host.group(DIRECTORY).generation for each in opened}) == 1
            nursery.cancel_scope.cancel()


async def test_a_host_that_names_nobody_else_is_told_so(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    given = ClusterConfig(host=config(tmp_path, listen=address), join=[address])
    with pytest.raises(ConfigError, match="names this host alone"):
        async with open_cluster(given, words):
            pass


async def test_a_folder_of_another_cluster_is_named(tmp_path: Path) -> None:
    """The host stays in the cluster of its folder, and says that it was told to join another one."""
    with trio.fail_after(60):
        async with clusters(tmp_path / "a", 1) as (one,), clusters(tmp_path / "b", 1) as (other,):
            join = [one.host.address]
            async with open_cluster(ClusterConfig(host=config(tmp_path / "c"), join=join), words) as cluster:
                address = cluster.host.address
            given = ClusterConfig(
                host=config(tmp_path / "c", listen=address), join=[*join, other.host.address]
            )
            with structlog.testing.capture_logs() as lines:
                async with open_cluster(given, words) as cluster:
                    await until(lambda: any(line["log_level"] == "error" for line in lines))
                    assert one.host.address in {row.address for row in cluster.hosts.values()}
            (error,) = (line for line in lines if line["log_level"] == "error")
            assert "data directory belongs to another cluster" in error["event"]
            assert error["join"] == other.host.address
