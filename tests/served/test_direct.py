"""Served calls without a task end as those with one do."""

import threading
from contextlib import asynccontextmanager

import pytest
import trio

from multiraft import Abort, NoSuchRange, OutcomeUnknown
from multiraft.admin import memory
from multiraft.cluster import connect_cluster
from multiraft.cluster.machine import answers
from multiraft.cluster.requests import Propose, ProposeMany, Query, QueryPart
from multiraft.cluster.routing.direct import DirectProposal
from multiraft.config import HostConfig
from multiraft.engine.groups.machine_pool import SlowTurns
from multiraft.errors import ProposalDropped
from multiraft.kv.config import ServeConfig
from multiraft.kv.machines import open_machines
from multiraft.remote import wire
from multiraft.remote.failures import Failed
from multiraft.remote.link import CALLS, Request
from multiraft.runtime.asker import ASKER, Interrupted
from multiraft.served.connection import Connection
from multiraft.served.service import ClusterService
from tests.api.programs import until
from tests.served.machines import Tally

pytestmark = pytest.mark.slow


class Odd(Tally):
    """Its results and answers are of every kind."""

    gate = None

    def apply(self, entries):
        counts = super().apply(entries)
        return [self.result(entry.data, count) for entry, count in zip(entries, counts, strict=True)]

    def query(self, request):
        if request == "wait":
            return self.gate.wait(60)
        return self.result(request.encode(), 0) if isinstance(request, str) else super().query(request)

    def result(self, data, count):
        kinds = {b"abort": Abort(["no", count]).as_result(), b"object": object(), b"large": bytes(3 << 20)}
        return kinds.get(data, (count, {"text": "é"}))


@pytest.fixture(params=[False, True], ids=["inline", "blocking"])
def machines(request, monkeypatch):
    monkeypatch.setattr(Odd, "blocking", request.param)
    return Odd


@asynccontextmanager
async def served(folder, machines, monkeypatch, *, is_direct=True):
    """Yields a client, the service, and the calls that got a task."""
    tasks, services, run, start = [], [], ClusterService.run, ClusterService.start

    def counted(service, request, *more, **options):
        tasks.extend([request] * isinstance(request, (Propose, ProposeMany, Query, QueryPart)))
        services.append(service)
        return run(service, request, *more, **options)

    config = HostConfig(data_dir=str(folder), listen="127.0.0.1:0", http="127.0.0.1:0")
    with monkeypatch.context() as patch:
        patch.setattr(ClusterService, "run", counted)
        patch.setattr(ClusterService, "start", start if is_direct else lambda *_: False)
        async with (
            open_machines(ServeConfig(host=config, explicit_ranges=True), machines) as listening,
            connect_cluster([listening.http]) as client,
        ):
            await client.create_range(b"a", b"m")
            await client.query(b"a", b"a")
            tasks.clear()
            yield client, services[0], tasks
            await until(lambda: not services[0].calls.running)


async def outcomes_of_the_script(client):
    outcomes = []

    async def note(call):
        try:
            outcomes.append(await call)
        except Exception as error:
            outcomes.append((type(error), str(error)))
        outcomes.append(client.leader_of(b"a") is not None)

    for data in (b"", b"abort", b"object", b"large", b"malformed"):
        await note(client.propose(b"a", data))
        for _ in range(2):
            await note(client.propose(b"b", data, idempotency_key=b"key " + data))
        await note(client.query(b"a", data.decode()))
        await note(client.query(b"a", data.decode(), stale=True))
    await note(client.propose(b"b", b"other", idempotency_key=b"key "))
    for request in ([], 7, [b"", None]):
        await note(client.query(b"a", request))
        await note(client.query(b"a", request, stale=True))
    await client.drop_range(b"a")
    for key in (b"a", b"z"):
        await note(client.propose(key, b""))
        await note(client.propose(key, b"", idempotency_key="new"))
        await note(client.query(key, key))
        await note(client.query(key, key, stale=True))
    return outcomes


async def test_both_paths_give_the_same_outcomes(tmp_path, machines, monkeypatch):
    found = []
    for is_direct in (True, False):
        async with served(tmp_path / str(is_direct), machines, monkeypatch, is_direct=is_direct) as (
            client,
            *_,
        ):
            found.append(await outcomes_of_the_script(client))
    assert found[0] == found[1]
    assert found[0][:6:2] == [[1, {"text": "é"}]] * 3


async def test_usual_calls_get_no_task_and_end_their_admission(tmp_path, machines, monkeypatch):
    async with served(tmp_path, machines, monkeypatch) as (client, service, tasks):
        await client.propose(b"a", b"")
        await client.propose(b"a", b"", idempotency_key="once")
        with pytest.raises(Abort):
            await client.propose(b"a", b"abort")
        assert await client.query(b"a", b"a") == 3
        assert await client.query(b"a", b"a", stale=True) == 3
        assert (tasks, service.admission.running) == ([], 0)
        assert (await client.propose(b"a", b"", idempotency_key="once"))[0] == 2
        assert (len(tasks), service.admission.running) == (1, 0)


@pytest.mark.parametrize("is_direct", [False, True])
async def test_a_stale_query_waits_while_the_state_is_replaced(tmp_path, machines, monkeypatch, is_direct):
    async def ask():
        answers.append(await client.query(b"a", b"a", stale=True))

    answers = []
    async with served(tmp_path, machines, monkeypatch, is_direct=is_direct) as (client, service, tasks):
        group = service._host.group(service.owner_of(Query(b"a", 0, True)))
        async with trio.open_nursery() as nursery:
            group.restoring = True
            nursery.start_soon(ask)
            await until(lambda: tasks)
            assert not answers
            group.restoring = False
        assert answers == [0]


@pytest.mark.parametrize("then", ["repeated", "dropped", "no memory"])
async def test_an_applied_proposal_with_a_key_is_never_called_not_applied(tmp_path, monkeypatch, then):
    def lose_the_result(*_):
        monkeypatch.undo()
        if then == "dropped":
            monkeypatch.setattr(service._node.cluster.router, "at_key", lambda *_, **__: refuse(NoSuchRange))
        elif then == "no memory":
            monkeypatch.setattr(Connection, "in_task", lambda *_: refuse(ProposalDropped))
        raise OutcomeUnknown("the leader has changed")

    def refuse(kind):
        monkeypatch.undo()
        raise kind("refused")

    with pytest.MonkeyPatch.context() as patch:
        async with served(tmp_path, Odd, patch) as (client, service, _):
            monkeypatch.setattr(DirectProposal, "_step", lose_the_result)
            if then != "repeated":
                # One attempt: the client's repeat would get the result, whatever the host had said.
                once = Request(Propose(b"a", b"", b"once"), CALLS, 60)
                with pytest.raises(Failed) as raised:
                    await client._hosts().link().call(once)
                assert isinstance(raised.value.error, OutcomeUnknown)
                assert raised.value.is_unknown
            assert (await client.propose(b"a", b"", idempotency_key="once"))[0] == 1
            assert await client.query(b"a", b"a") == 1


@pytest.mark.parametrize("is_sampled", [False, True])
async def test_a_cancelled_proposal_that_is_still_queued_is_not_applied(tmp_path, monkeypatch, is_sampled):
    async with served(tmp_path, Odd, monkeypatch) as (client, service, _):
        router = service._node.cluster.router
        group = router.host.group(router.ranges.find(b"a").group)
        group.host.write_probe.free = int(is_sampled)
        call = DirectProposal(group, b"a", None, b"")
        call.start()
        call.cancel()
        assert group.host.write_probe.free == is_sampled, "or the host would soon measure no more writes"
        assert (await client.propose(b"a", b""))[0] == 1


@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("leaves", ["the call", "the connection"])
async def test_a_caller_that_leaves_ends_its_call(tmp_path, monkeypatch, is_direct, leaves):
    monkeypatch.setattr(Odd, "blocking", True)
    monkeypatch.setattr(Odd, "gate", threading.Event())
    async with served(tmp_path, Odd, monkeypatch, is_direct=is_direct) as (client, service, _):
        guard = service._host._scheduler.guard
        async with connect_cluster([service._host.upper.http_address]) as other:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(other.query, b"a", "wait")
                await until(lambda: service.calls.running and guard.running)
                if leaves == "the connection":
                    monkeypatch.setattr(Connection, "_withdraw", lambda *_: None)
                nursery.cancel_scope.cancel()
            if leaves == "the call":
                await until(lambda: not service.calls.running)
        await until(lambda: not service.calls.running)
        Odd.gate.set()
        assert await client.query(b"a", b"a") == 0


@pytest.mark.parametrize("stale", [False, True])
async def test_a_slow_query_without_a_turn_is_interrupted_once(tmp_path, monkeypatch, stale):
    def query(_machine, request):
        runs.append(request)
        if request == "slow" and not ASKER.get().may_be_slow():
            raise Interrupted
        return request

    async def ask():
        assert await client.query(b"a", "slow", stale=stale) == "slow"

    runs = []
    monkeypatch.setattr(Odd, "query", query)
    async with served(tmp_path, Odd, monkeypatch) as (client, service, _):
        pool = service._node.cluster.router.host.group(service.owner_of(Query(b"a", 0, False))).host.pool
        turns = pool.slow_turns = SlowTurns(1)
        assert turns.try_take("another")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await until(lambda: turns._waiting)
            turns.leave("another")
        assert (runs.count("slow"), turns._holders) == (2, set())


@pytest.mark.parametrize("stale", [False, True])
async def test_one_pass_builds_no_more_large_answers_than_the_budget_has(tmp_path, monkeypatch, stale):
    async def ask():
        assert len(await client.query(b"a", "large", stale=stale)) == 3 << 20

    monkeypatch.setattr(answers, "BUDGET_BYTES", 1 << 20)
    async with served(tmp_path, Odd, monkeypatch) as (client, _, tasks):
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(ask)
        assert tasks, "some were deferred"
        await until(lambda: not answers._budget.get().held)


async def test_a_large_request_waits_for_memory_and_only_a_costly_one_for_a_thread(tmp_path, monkeypatch):
    def decode_now(*arguments):
        threads.add(threading.current_thread())
        return real(*arguments)

    async def needs_thread(request):
        threads.clear()
        assert await client.query(b"a", request) == 0
        return threads != {threading.current_thread()}

    threads, large = set(), bytes(wire.QUICK_BYTES_MAX - 100)
    monkeypatch.setattr(Odd, "query", lambda *_: 0)
    async with served(tmp_path, Odd, monkeypatch) as (client, service, _):
        real, running = service.decode_now, service.memory.running
        monkeypatch.setattr(service, "decode_now", decode_now)
        assert not await needs_thread(large)
        assert await needs_thread(large + bytes(100))
        assert not await needs_thread([bytes(100)] * (wire.QUICK_ITEMS_MAX - 10))
        assert await needs_thread([bytes(100)] * wire.QUICK_ITEMS_MAX)

        running.ordinary += memory.POOL_BYTES
        async with trio.open_nursery() as nursery:
            nursery.start_soon(needs_thread, large)
            await until(lambda: running.waiting)
            running.ordinary -= memory.POOL_BYTES
            running.wake()
        assert not running.used
