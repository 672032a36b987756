"""Groups of a cluster divide and unite while clients use them, and while a host is killed."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
import trio

from multiraft import KeyRange, MembersChanged, MembershipRejected
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.machine.machines import Guarded
from multiraft.cluster.machine.standing import leads, present
from multiraft.engine.groups.later import Later
from multiraft.engine.snapshots.send import SnapshotSender
from tests.cluster.test_any_key import clusters, until
from tests.cluster.word_fleet import Shelves, spread_over
from tests.host.gate import Gated
from tests.host.helpers import config
from tests.processes.launcher import ServeHost
from tests.processes.serving import KEYS, Clients, Cluster, described, serving
from tests.sim.linearizability import Answer, Operation, Outcome, check

pytestmark = pytest.mark.slow

CLIENTS = 3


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


@pytest.mark.release
async def test_no_request_fails_and_no_write_is_lost(tmp_path: Path) -> None:
    async with serving(tmp_path, "tick_interval_s=0.2") as cluster:  # an election could fail a write
        clients = Clients(cluster, patience_s=60)
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(clients.one)
            for at in ("b", "%F1", "a%00"):
                await clients.wait_done(30)
                with trio.fail_after(60):
                    await split(cluster, at)
            await clients.wait_done(50)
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
            await clients.wait_done(30)
            victim = await cluster.leader()
            nursery.start_soon(ask_to_split, victim)
            await trio.sleep(0.01)  # it is on its way when the host dies
            victim.kill()
            await cluster.leader(besides=victim)
            await clients.wait_done(50)
            cluster.start(victim)
            with trio.fail_after(60):
                await cluster.wait_ready()
            await clients.wait_done(50)
            nursery.cancel_scope.cancel()
        with trio.fail_after(60):
            await cluster.wait_ready()
            last: list[Operation] = []
            while not last or any(op.outcome is not Outcome.DONE for op in last):
                before = len(clients.history)
                await clients.read_everything()
                last = clients.history[before:]
        judge(clients.history)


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


class Slow(Gated, Shelves):
    """It can be held up."""


async def test_a_host_that_comes_late_to_a_split_keeps_its_member(tmp_path: Path) -> None:
    """Its table may have the new group before its own log does. Nothing was lost then."""
    async with clusters(tmp_path, 3, (), lambda _: Slow()) as found:
        with trio.fail_after(60):
            await until(lambda: spread_over(found[0]) == 3)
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
            patch.setattr(SnapshotSender, "send", lambda *_: None)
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
