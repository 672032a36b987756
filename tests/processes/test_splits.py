"""Groups of a cluster divide and unite while clients use them, and while a host is killed."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from structlog.testing import capture_logs

from multiraft import Entry, Group, KeyRange, MembersChanged, MembershipRejected, StateMachine
from multiraft.cluster import Cluster as ProgramCluster
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.machine.machines import Guarded
from multiraft.cluster.machine.standing import leads, present
from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.sizing import splitter
from multiraft.groups.later import Later
from tests.cluster.test_any_key import Words, clusters, until
from tests.host.gate import Gated
from tests.host.helpers import config
from tests.processes.launcher import ServeHost
from tests.processes.serving import ELECTION_S, KEYS, Clients, Cluster, described, serving
from tests.sim.linearizability import Answer, Operation, Outcome, check

pytestmark = pytest.mark.slow

CLIENTS = 6
BREATH_S = 0.02
"""Between two requests of a client: who never pauses takes the time in which hosts divide, move and unite."""


async def split(cluster: Cluster, at: str) -> int:
    """By whatever host answers; the new group's id."""
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client:
        for host in cluster.hosts:
            groups = (await client.get(f"{host.url}/admin/groups")).json()["groups"]
            for group in groups:
                answer = await client.post(f"{host.url}/admin/groups/{group['id']}/split", json={"at": at})
                if answer.status_code == 201:
                    return int(answer.json()["id"])
                assert "is not inside the group's key range" in answer.text, answer.text
    raise AssertionError(f"no group divides at {at}")


def judge(history: list[Operation]) -> None:
    verdict = check(history)
    assert verdict.answer is Answer.LINEARIZABLE, (
        str(verdict) if verdict.operation is None else described(history, verdict.operation)
    )


async def test_no_request_fails_and_no_write_is_lost(tmp_path: Path) -> None:
    async with serving(tmp_path) as cluster:
        clients = Clients(cluster, patience_s=30)
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(clients.one)
            for at in ("b", "%F1", "a%00"):
                await trio.sleep(0.3)
                with trio.fail_after(30):
                    await split(cluster, at)
            await trio.sleep(0.5)
            nursery.cancel_scope.cancel()
        unfinished = [op for op in clients.history if op.outcome is not Outcome.DONE]
        assert all(op.note.endswith("the end") for op in unfinished), unfinished
        await clients.read_everything()
        assert all(op.outcome is Outcome.DONE for op in clients.history[-3 * len(KEYS) :])
        judge(clients.history)


async def test_halves_are_led_by_all_hosts_in_turn(tmp_path: Path) -> None:
    """Whoever divides a group leads both halves at first."""
    async with serving(tmp_path, "balance_leaders=true") as cluster:
        # The two initial groups stay with whichever member won their first election.
        halves = {await split(cluster, at) for at in "bcdef"}
        async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client:
            with trio.fail_after(60):
                while True:
                    groups = (await client.get(f"{cluster.hosts[0].url}/admin/groups")).json()["groups"]
                    groups = [group for group in groups if group["id"] in halves]
                    leaders = [group["leader"] and group["leader"]["id"] for group in groups]
                    if len(groups) == 5 and leaders == [1 + group["id"] % 3 for group in groups]:
                        break
                    await trio.sleep(0.1)


async def ask_to_split(host: ServeHost) -> None:
    """Whatever comes of it."""
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client:
        with suppress(httpx.TransportError):
            await client.post(f"{host.url}/admin/groups/1/split", json={"at": "b"})


async def test_a_leader_is_killed_while_its_groups_divide(tmp_path: Path) -> None:
    async with serving(tmp_path) as cluster:
        clients = Clients(cluster)
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(clients.one)
            await trio.sleep(0.3)
            victim = await cluster.leader()
            nursery.start_soon(ask_to_split, victim)
            await trio.sleep(0.01)  # it is on its way when the host dies
            victim.kill()
            await cluster.leader(besides=victim)
            await trio.sleep(ELECTION_S)
            cluster.start(victim)
            await trio.sleep(ELECTION_S)
            nursery.cancel_scope.cancel()
        with trio.fail_after(60):
            await cluster.wait_ready()
            last: list[Operation] = []
            while not last or any(op.outcome is not Outcome.DONE for op in last):
                before = len(clients.history)
                await clients.read_everything()
                last = clients.history[before:]
        judge(clients.history)


class Shelves(Words):
    """Counts words; each of them is its own key."""

    def check_split(self, request: bytes) -> None:
        if request == b"y":
            raise ValueError("not there")

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        assert right is None or right.key_range is None or right.key_range.start == entry.data
        keys = self.key_range
        assert keys is not None
        given = {word: count for word, count in self.counts.items() if word.encode() not in keys}
        for word in given:
            del self.counts[word]
        if right is not None:
            assert isinstance(right, Shelves)
            assert all(word.encode() in (right.key_range or KeyRange()) for word in given)
            right.counts = given

    def check_merge(self, right: StateMachine) -> None:
        assert self.key_range is not None
        assert right.key_range is not None
        assert self.key_range.end == right.key_range.start

    def merge(self, entry: Entry, right: StateMachine) -> None:
        assert not entry.data
        assert isinstance(right, Shelves)
        self.counts |= right.counts
        right.counts = {}


async def count(cluster: ProgramCluster, word: str, stop: trio.Event, counts: dict[str, int]) -> None:
    while not stop.is_set():
        counts[word] += 1
        assert await cluster.propose(word.encode(), word.encode()) == counts[word]
        await trio.sleep(BREATH_S)


def knows_one(cluster: ProgramCluster) -> bool:
    return [*cluster.router.table.groups] == [1] and cluster.router.table.complete


def knows_four(cluster: ProgramCluster) -> bool:
    return len(cluster.router.table.groups) == 4 and cluster.router.table.complete


async def test_groups_of_programs_divide_and_unite_wherever_they_are(tmp_path: Path) -> None:
    """Of a cluster that further hosts have joined, and that finds each key all the while."""
    counts = dict.fromkeys("abcxyz", 0)
    async with clusters(tmp_path, 3, (), lambda _: Shelves()) as found:
        stop = trio.Event()
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for place, word in enumerate(counts):
                    nursery.start_soon(count, found[place % 3], word, stop, counts)
                for cluster, key in zip(found, (b"m", b"b", b"z"), strict=True):
                    await trio.sleep(0.3)
                    new = await cluster.split(key)
                    assert new not in {1, 2, 3}
                with pytest.raises(MembershipRejected, match="not there"):
                    await found[0].split(b"y")
                await trio.sleep(0.3)
                for cluster in found:
                    await until(partial(knows_four, cluster))
                    parts = [part.start async for part in cluster.scan(b"", None, None)]
                    assert parts == [b"", b"b", b"m", b"z"]
                await until(lambda: spread_over(found[0]) == 3, 60)
                with pytest.raises(MembershipRejected, match="no group begins at b'c'"):
                    await found[1].merge(b"c")
                with pytest.raises(MembershipRejected, match="is the first"):
                    await found[1].merge(b"")
                for cluster, key in zip(found, (b"m", b"z", b"b"), strict=True):
                    assert await cluster.merge(key) in cluster.host.groups
                    await trio.sleep(0.3)
                stop.set()
            for cluster in found:
                for word, times in counts.items():
                    assert await cluster.query(word.encode(), word) == times
                await until(partial(knows_one, cluster))
                assert [part.end async for part in cluster.scan(b"", None, None)] == [None]


class Waits(Shelves):
    """Answers its first question once its group has the keys of its neighbour, if it had not."""

    blocking = True
    waits = True

    def query(self, request: object) -> object:
        answer, until_s = super().query(request), time.monotonic() + 10
        while self.waits and self.key_range != KeyRange() and time.monotonic() < until_s:
            time.sleep(0.001)
        self.waits = False
        return answer


async def test_a_scan_misses_nothing_while_groups_unite(tmp_path: Path) -> None:
    """What a group answers is for the keys that it had then, not for those that it has had since."""
    given = ClusterConfig(host=config(tmp_path), boundaries=(b"m",))
    async with open_cluster(given, lambda _: Waits()) as cluster:
        for word in ("a", "z"):
            await cluster.propose(word.encode(), word.encode())
        found: dict[str, int] = {}
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                events = cluster.host.events()
                nursery.start_soon(cluster.merge, b"m")
                async for event in events:
                    if isinstance(event, MembersChanged) and event.group == 2:
                        break  # it is frozen: the other one is about to take it in
                async for part in cluster.scan(b"", None, None):
                    found |= part.answer
        assert found == {"a": 1, "z": 1}


async def test_one_range_becomes_many_and_one_again_by_itself(tmp_path: Path) -> None:
    """As long as it is asked for more than it should; and nobody who asks notices."""
    counts = {f"{letter}{digit}": 0 for letter in "abcdefgh" for digit in range(3)}
    given = ClusterConfig(host=config(tmp_path))
    async with open_cluster(given, lambda _: Shelves()) as cluster:
        await cluster.configure(split_operations=20, split_after_s=0.2)
        stop = trio.Event()
        with trio.fail_after(90):
            async with trio.open_nursery() as nursery:
                for word in counts:
                    nursery.start_soon(count, cluster, word, stop, counts)
                await until(lambda: len(cluster.router.table.groups) >= 6, 80)
                await cluster.configure(split_operations=100_000, merge_after_s=0.5)
                await until(lambda: len(cluster.router.table.groups) == 1, 80)
                stop.set()
            for word, times in counts.items():
                assert await cluster.query(word.encode(), word) == times


class Slow(Gated, Shelves):
    """It can be held up."""


async def test_a_host_that_comes_late_to_a_split_keeps_its_member(tmp_path: Path) -> None:
    """Its table may have the new group before its own log does. Nothing was lost then."""
    async with clusters(tmp_path, 3, (), lambda _: Slow()) as found:
        with trio.fail_after(60):
            await until(lambda: spread_over(found[0]) == 3, 30)
            groups = [cluster.host.group(1) for cluster in found]
            leader = next(place for place, group in enumerate(groups) if leads(group))
            late = found[leader - 1]
            machine = late.host.group(1).machine
            assert isinstance(machine, Guarded)
            assert isinstance(machine.machine, Slow)
            machine.machine.gate.shut()
            try:
                await found[leader].propose(b"a", b"a")
                new = await found[leader].split(b"m")
                await until(lambda: new in late.router.table.groups)
                await found[leader].move(new, [1, 2, 3])
                await trio.sleep(1.5)  # several looks of the reconciler
                own = late.host.group(1).member_id
                assert own in {each.id for each in present(found[leader].host.group(new))}
            finally:
                machine.machine.gate.open()
            assert (await late.host.wait_group(new)).member_id == own
            await until(lambda: spread_over(found[0]) == 3)


class Reluctant(Shelves):
    """It refuses to be divided at first, as groups do while a copy of them is on its way."""

    refusals = 2

    def check_split(self, request: bytes) -> None:
        if self.refusals:
            self.refusals -= 1
            raise ValueError("not now")
        super().check_split(request)


async def test_a_group_that_cannot_divide_now_is_asked_again_soon(tmp_path: Path) -> None:
    async with open_cluster(ClusterConfig(host=config(tmp_path)), lambda _: Reluctant()) as cluster:
        await cluster.configure(split_operations=20, split_after_s=0.2)
        stop = trio.Event()
        with trio.fail_after(25):
            async with trio.open_nursery() as nursery:
                for word in "abcdefgh":
                    nursery.start_soon(count, cluster, word, stop, dict.fromkeys("abcdefgh", 0))
                await until(lambda: len(cluster.router.table.groups) > 1, 20)
                stop.set()


async def test_a_group_divides_after_its_move_and_not_in_the_middle(tmp_path: Path) -> None:
    """The new half would get the old copy and the new one."""
    async with clusters(tmp_path, 2, (), lambda _: Shelves()) as found, trio.open_nursery() as nursery:
        await found[0].configure(paused=True, copies=1, split_operations=20, split_after_s=0.2)
        await found[0].move(1, [1])
        await until(lambda: 1 not in found[1].host.groups and 1 in found[0].host.groups)
        group, may_end = found[0].host.group(1), trio.Event()
        lead = found[0].reconciler._lead

        async def held(row: GroupRow, led: Group) -> str | None:
            await may_end.wait()
            return await lead(row, led)

        vars(found[0].reconciler)["_lead"] = held
        await found[0].move(1, [2])
        await until(lambda: len(present(group)) == 2)
        stop = trio.Event()
        for word in "abcdefgh":
            nursery.start_soon(count, found[0], word, stop, dict.fromkeys("abcdefgh", 0))
        await found[0].configure(paused=False)
        await trio.sleep(4 * splitter.LOOK_S)
        assert len(found[0].router.table.groups) == 1
        may_end.set()
        await until(lambda: len(found[0].router.table.groups) > 1)
        stop.set()


async def test_small_neighbours_unite_soon_after_they_may(tmp_path: Path) -> None:
    """However long they had to be small before."""
    given = ClusterConfig(host=config(tmp_path), boundaries=(b"m",))
    async with open_cluster(given, lambda _: Shelves()) as cluster:
        assert len(cluster.router.table.groups) == 2
        await cluster.configure(merge_after_s=0.5)
        await until(partial(knows_one, cluster), 20)


async def test_a_copy_that_never_got_to_join_goes_when_its_group_is_taken_in(tmp_path: Path) -> None:
    """Its host ended before it was added. The copy would keep a drain waiting for ever."""
    first = ClusterConfig(host=config(tmp_path / "first"), boundaries=(b"m",))
    async with open_cluster(first, lambda _: Shelves()) as cluster:
        await cluster.configure(copies=1, paused=True)
        joins = ClusterConfig(host=config(tmp_path / "second"), join=[cluster.host.address])
        async with open_cluster(joins, lambda _: Shelves()) as second:
            ask = second.host._ask

            async def never_added(via: str, group: int, request: Any) -> Any:
                if request.add:
                    await trio.sleep_forever()
                return await ask(via, group, request)

            vars(second.host)["_ask"] = never_added
            await cluster.move(2, [2])
            await until(lambda: 2 in second.host.groups)
        await cluster.move(2, [1])
        await cluster.merge(b"m")
        await until(partial(knows_one, cluster))
        async with open_cluster(joins, lambda _: Shelves()) as second:
            assert 2 in second.host.groups
            await until(lambda: 2 not in second.host.groups)


@pytest.mark.plain
async def test_a_copy_without_state_stays_while_its_group_counts_on_it(tmp_path: Path) -> None:
    """So is that of a voter that missed a split, and with it the half may have its majority."""
    async with clusters(tmp_path, 2, machines=lambda _: Shelves()) as (first, second):
        await first.configure(copies=1, paused=True)
        await first.move(2, [1])
        await until(lambda: 2 not in second.host.groups and len(present(first.host.group(2))) == 1)
        lead = first.reconciler._lead
        vars(first.reconciler)["_lead"] = lambda *_: Later.of("held")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(first.host.group(2).host, "want_snapshot", lambda *_: None)
            await first.move(2, [1, 2])
            await until(lambda: len(second.router.table.groups[2].members) == 2)
            await first.move(2, [1])
            await until(lambda: second.router.table.groups[2].target == (1,))
            blank = second.host.group(2)
            assert not blank.members
            assert second.reconciler._job(2) is None
        vars(first.reconciler)["_lead"] = lead
        await until(lambda: 2 not in second.host.groups)
        with pytest.raises(MembershipRejected, match="no such group"):
            await first.move(10**5000, [1])


async def test_a_group_whose_load_is_one_key_is_left_alone(tmp_path: Path) -> None:
    async with open_cluster(ClusterConfig(host=config(tmp_path)), lambda _: Shelves()) as cluster:
        await cluster.configure(split_operations=20, split_after_s=0.2)
        stop = trio.Event()
        with trio.fail_after(60), capture_logs() as lines:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(count, cluster, "hot", stop, {"hot": 0})
                await until(lambda: any("are for one key" in line["event"] for line in lines))
                stop.set()
        assert len(cluster.router.table.groups) == 1


@pytest.mark.waits
async def test_every_host_names_a_hot_key_while_it_is_hot(tmp_path: Path) -> None:
    async def named(cluster: ProgramCluster) -> bool:
        return any(
            "are for the key 'hot'" in each for each in cluster.status(await cluster.overview()).warnings
        )

    async with clusters(tmp_path, 2, machines=lambda _: Shelves()) as found:
        await found[0].configure(split_operations=20, split_after_s=0.2, gone_after_s=5)
        stop = trio.Event()
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(count, found[0], "hot", stop, {"hot": 0})
                while not all([await named(each) for each in found]):  # noqa: ASYNC110 - reports take their time
                    await trio.sleep(BREATH_S)
                stop.set()
            while any([await named(each) for each in found]):  # noqa: ASYNC110 - likewise
                await trio.sleep(BREATH_S)


async def keep_counting(cluster: ProgramCluster, word: str, stop: trio.Event, counts: dict[str, int]) -> None:
    while not stop.is_set():
        counts[word] = await cluster.propose(word.encode(), word.encode())
        await trio.sleep(5 * BREATH_S)


@pytest.mark.waits
async def test_small_neighbours_on_different_hosts_are_brought_together(tmp_path: Path) -> None:
    """By the planner, which balances no more what is about to end. Clients go on meanwhile."""
    counts = dict.fromkeys("abcxyz", 0)
    async with AsyncExitStack() as stack:
        found: list[ProgramCluster] = []
        for number in range(5):
            given = ClusterConfig(
                host=config(tmp_path / str(number)),
                join=[found[-1].host.address] if found else [],
                boundaries=() if found else (b"b", b"c", b"x", b"y", b"z"),
                machine=str(number),
            )
            found.append(await stack.enter_async_context(open_cluster(given, lambda _: Shelves())))
        first = found[0]
        stop = trio.Event()
        with trio.fail_after(220):
            async with trio.open_nursery() as nursery:
                for place, word in enumerate(counts):
                    nursery.start_soon(keep_counting, found[place % 5], word, stop, counts)
                await until(lambda: spread_over(first) == 5, 100)
                await first.configure(split_operations=100_000, merge_after_s=0.5)
                await until(lambda: len(first.router.table.groups) == 1, 180)
                stop.set()
            for cluster in found:
                for word, times in counts.items():
                    assert await cluster.query(word.encode(), word) >= times
            await until(lambda: spread_over(first) == 3)


def spread_over(cluster: ProgramCluster) -> int:
    """How many hosts carry groups. 0: some of these are on their way."""
    groups = cluster.status().groups
    return 0 if any(each.waits for each in groups) else len({host for each in groups for host in each.hosts})
