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
    MultiraftError,
    OutcomeUnknown,
)
from multiraft.cli.ports import free_ports
from multiraft.cluster import Cluster, ClusterConfig, open_cluster
from multiraft.cluster.admin import described
from multiraft.cluster.control import reconciler
from multiraft.cluster.control.reconciler import AGAIN_S, ANSWER_S, Reconciler
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import stand
from multiraft.cluster.model.moves import voters_for
from multiraft.cluster.model.news import News
from multiraft.cluster.model.site import Site
from multiraft.cluster.model.table import HostState
from multiraft.cluster.planning.status import UNLED
from multiraft.cluster.routing import verbs
from multiraft.groups.later import Later
from multiraft.interfaces import StateMachine
from multiraft.raft.confchange import restore as configuration_of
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


@pytest.mark.waits
async def test_a_group_moves_while_it_is_written_to(tmp_path: Path) -> None:
    with trio.fail_after(120):
        async with clusters(tmp_path, 5) as found:
            await found[0].configure(paused=True)
            done = trio.Event()
            counts: list[int] = []

            async def write(through: Cluster) -> None:
                while not done.is_set():
                    counts.append(await through.propose(b"a", b"word"))
                    await trio.sleep(0.02)

            async with trio.open_nursery() as nursery:
                for cluster in found * 3:
                    nursery.start_soon(write, cluster)
                for target in ([1, 2, 3], [3, 4, 5], [4], [1], [2, 5]):
                    await found[4].move(1, target)
                    await until(partial(are_at, found, target))
                done.set()
            # None failed, and each was applied once.
            assert sorted(counts) == list(range(1, 1 + len(counts)))
            assert await found[0].query(b"a", "word") == len(counts)
            voters = [each.role.value for each in found[0].router.table.groups[1].members]
            assert sorted(voters) == ["learner", "voter"]


@pytest.mark.waits
async def test_a_group_moves_although_hosts_answer_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As they do on a machine that is too busy."""
    stands = Reconciler._stands

    async def late(reconciler: Reconciler, body: bytes) -> bytes:
        await trio.sleep(1.5 * ANSWER_S)
        return bytes(await stands(reconciler, body))

    monkeypatch.setattr(Reconciler, "_stands", late)
    with trio.fail_after(60):
        async with clusters(tmp_path, 2) as found:
            await found[0].configure(paused=True)
            await found[0].move(1, [2])
            await until(partial(are_at, found, [2]))


@pytest.mark.waits
async def test_a_member_that_says_it_is_busy_stays_for_longer_than_a_silent_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever waits there would never hear what became of a write."""
    monkeypatch.setattr(reconciler, "stand", lambda *given: stand(*given)._replace(busy=True))
    given = ClusterConfig(host=config(tmp_path / "a", leader_wait_s=2.0))
    async with open_cluster(given, words) as first:
        joins = ClusterConfig(host=config(tmp_path / "b"), join=[first.host.address])
        async with open_cluster(joins, words) as second:
            await first.configure(paused=True)
            await first.move(1, [1, 2])
            await until(partial(are_at, (first, second), [1, 2]))
            began = trio.current_time()
            await first.move(1, [1])
            await until(partial(are_at, (first, second), [1]))
            assert trio.current_time() - began > reconciler.BUSY_TIMES * 2.0


async def test_a_group_that_moves_all_day_weighs_no_more_than_before(tmp_path: Path) -> None:
    with trio.fail_after(120):
        async with clusters(tmp_path, 4, boundaries=()) as found:
            await found[0].configure(paused=True)
            for target in ([1, 2], [3, 4], [1, 2], [3, 4], [1, 2]):
                await found[0].move(1, target)
                await until(partial(are_at, found, target))
            for each in found[:2]:
                removed = [m for m in each.host.group(1).members.values() if m.role is Role.REMOVED]
                assert len(removed) <= 2, "those of the last move"
            noted = [(tmp_path / str(number) / "departed.json").exists() for number in range(4)]
            assert noted == [True, False, False, False], "the first copy alone was not made by joining"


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


async def test_without_its_quorum_the_table_still_serves_on_restarted_hosts_too(tmp_path: Path) -> None:
    """Reads and writes need the groups that have the keys, and nothing else."""
    with trio.fail_after(120):
        async with clusters(tmp_path, 3) as found:
            addresses = [each.host.address for each in found]
            await found[0].configure(paused=True)
            await found[0].move(1, [3])
            await until(lambda: all(place(each, 1) == ((3,), None) for each in found))
            assert await found[0].propose(b"a", b"word") == 1
            await until(lambda: len(voters(found[2])) == 3)
            await until(lambda: is_saved(found[2]))
        given = ClusterConfig(host=config(tmp_path / "2", listen=addresses[2]), join=addresses[:2])
        async with open_cluster(given, words) as alone:
            assert await alone.propose(b"a", b"word") == 2
            assert await alone.query(b"a", "word") == 2
            assert [row.address for row in alone.hosts.values()] == addresses
            assert UNLED in str(await described(alone, trio.Lock())), "the dead ones may seem to be up"


async def test_a_table_that_changes_all_the_time_is_saved_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As it does while hundreds of groups move."""
    monkeypatch.setattr(reconciler, "SAVE_S_MAX", 0.0)
    with trio.fail_after(60):
        async with clusters(tmp_path, 2) as (first, _), trio.open_nursery() as nursery:

            async def change() -> None:
                while True:
                    for moment in (10.0, 20.0):
                        await first.configure(split_after_s=moment)

            await until(lambda: is_saved(first))
            before = first.reconciler.saved
            nursery.start_soon(change)
            await until(lambda: first.reconciler.saved > before)
            nursery.cancel_scope.cancel()


async def test_what_a_host_does_not_know_how_to_do_was_certainly_not_done(tmp_path: Path) -> None:
    """It may be asked so by one of a later version."""
    with trio.fail_after(60):
        async with clusters(tmp_path, 2) as (first, second):
            await first.configure(paused=True)
            await first.move(1, [2])
            await until(partial(are_at, [first, second], [2]))
            with pytest.raises(MultiraftError, match="KeyError: 'bake'") as raised:
                await first.router.at_group(1, "bake", [], again=False)
            assert not isinstance(raised.value, OutcomeUnknown)


class Secretive(Words):
    """Its answer to `None` stays on its host."""

    def query(self, request: object) -> object:
        return self if request is None else super().query(request)


async def test_what_cannot_go_to_other_hosts_is_a_type_error_wherever_the_group_is(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with clusters(tmp_path, 2, machines=lambda _: Secretive()) as (first, second):
            await first.configure(paused=True)
            await first.move(1, [2])
            await until(partial(are_at, [first, second], [2]))
            for cluster in (first, second):
                for request in (None, object()):
                    with pytest.raises(TypeError, match="cannot be encoded for other hosts"):
                        await cluster.query(b"a", request)


async def test_several_proposals_for_a_key_are_applied_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever the group is, and however many they are; on a host of an earlier version, too."""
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
        del second.router.verbs["propose_many"]
        assert await first.propose_many(many[:3]) == [61, 62, 63]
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


def is_saved(cluster: Cluster) -> bool:
    """Whether the table here is on disk as it is."""
    directory = cluster.router.directory
    return directory is not None and cluster.reconciler.saved == directory.changes > 0


def voters(cluster: Cluster) -> list[object]:
    members = cluster.host.group(DIRECTORY).members.values()
    return [each for each in members if each.role.value == "voter"]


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


@pytest.mark.waits
async def test_a_group_that_has_left_all_hosts_of_its_row_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The table never hears of the move. The removed member knows, and says it to the third host, too."""
    with trio.fail_after(60):
        async with clusters(tmp_path, 3) as found:
            await found[0].configure(paused=True)
            await found[0].move(1, [1])
            await until(partial(are_at, found, [1]))
            monkeypatch.setattr(News, "first", lambda *_: ([], []))
            await found[0].move(1, [2])
            await until(lambda: found[0].host.groups[1].removed is not None)
            assert [each.address for each in found[2].router.table.groups[1].members] == [
                found[0].host.address
            ]
            assert await found[0].propose(b"a", b"word") == 1
            assert await found[2].propose(b"a", b"word") == 2


@pytest.mark.waits
async def test_a_removed_copy_stays_while_a_voter_may_need_it(tmp_path: Path) -> None:
    """One of them may still be to learn of the change that removes it, and need its vote for that."""
    with trio.fail_after(120):
        async with clusters(tmp_path, 2) as found:
            await found[0].configure(paused=True)
            third, fourth = (
                ClusterConfig(
                    host=config(tmp_path / name, listen=f"127.0.0.1:{port}"), join=[found[0].host.address]
                )
                for name, port in zip("34", free_ports(2), strict=True)
            )
            async with open_cluster(third, words):
                async with open_cluster(fourth, words) as last:
                    await last.move(1, [1, 2, 4])
                    await until(lambda: place(found[1], 1) == ((1, 2, 4), None))
                group = found[0].host.group(1)
                if (await group.wait_leader()).id != group.member_id:
                    await group.transfer_leadership(group.member_id)
                looked_at = found[1].reconciler
                looked_at._busy.add(1)  # it does not look at the group before the third host is closed
                await found[0].move(1, [1, 3, 4])
                deadline = trio.current_time() + 60
                while place(found[1], 1)[0] != (1, 3, 4):
                    assert trio.current_time() < deadline
                    # If an election makes the second host lead, the move waits for its blocked reconciler.
                    with suppress(MultiraftError):
                        if (await group.wait_leader()).id != group.member_id:
                            await group.transfer_leadership(group.member_id)
                    await trio.sleep(0.05)
            looked_at._busy.discard(1)
            await until(lambda: "may not know yet" in str(looked_at.waits.get(1)))
            await trio.sleep(4 * AGAIN_S)
            assert 1 in found[1].host.groups, "of three voters only one says that it knows"
            async with open_cluster(fourth, words):
                await until(lambda: 1 not in found[1].host.groups)


@pytest.mark.waits
async def test_a_copy_that_is_wanted_back_waits_for_no_dead_voter(tmp_path: Path) -> None:
    """A removed member stays while others may need its vote. Not for ever: its host may be the only one that
    can take the place of the voter that does not answer."""
    with trio.fail_after(120):
        async with clusters(tmp_path, 3) as found:
            await found[0].configure(paused=True)
            given = ClusterConfig(host=config(tmp_path / "3"), join=[found[0].host.address])
            async with open_cluster(given, words) as fourth:
                await fourth.move(1, [1, 2, 4])
                await until(partial(are_at, [*found, fourth], [1, 2, 4]))
            await found[0].move(1, [1, 3, 4])
            await until(lambda: place(found[1], 1)[0] == (1, 3, 4))
            await found[0].move(1, [1, 2, 3])
            await until(partial(are_at, found, [1, 2, 3]))


async def test_a_host_that_lost_its_data_gets_its_copies_again(tmp_path: Path) -> None:
    with trio.fail_after(120):
        async with clusters(tmp_path, 2) as found:
            address = f"127.0.0.1:{free_ports(1)[0]}"
            join = [found[0].host.address]
            async with open_cluster(
                ClusterConfig(host=config(tmp_path / "3", listen=address), join=join), words
            ) as third:
                await until(partial(are_at, [*found, third], [1, 2, 3]))  # as there are three hosts now
                await third.propose(b"a", b"word")
            empty = ClusterConfig(host=config(tmp_path / "4", listen=address), join=join)
            async with open_cluster(empty, words) as fourth:
                assert sorted(fourth.hosts) == [1, 2, 4]
                await until(lambda: place(fourth, 1) == ((1, 2, 4), None))
                assert await fourth.query(b"a", "word") == 1


async def test_a_group_whose_only_copy_is_lost_is_not_said_to_be_well(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with clusters(tmp_path, 1) as (first,):
            await first.configure(copies=1, paused=True)
            address, join = f"127.0.0.1:{free_ports(1)[0]}", [first.host.address]
            given = ClusterConfig(host=config(tmp_path / "had", listen=address), join=join)
            async with open_cluster(given, words):
                await first.move(1, [address])
                await until(lambda: place(first, 1) == ((2,), None))
            await until(lambda: first.host.is_silent(address))
            await first.mark(2, HostState.GONE)  # or the empty folder would wait for the right one
            async with open_cluster(
                attrs.evolve(given, host=config(tmp_path / "empty", listen=address)), words
            ) as empty:
                await until(lambda: "its only replica was at" in (place(empty, 1)[1] or ""), 5)


async def test_who_asks_to_join_once_more_is_in(tmp_path: Path) -> None:
    """It was stopped in the middle of it, or lost its patience, and has the table since."""
    async with clusters(tmp_path, 2) as (first, second):
        with trio.fail_after(10):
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
