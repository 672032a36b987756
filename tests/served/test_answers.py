"""The memory that answers to concurrent queries take."""

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import date

import pytest
import trio

from multiraft import Group, sync
from multiraft.cluster import connect_cluster
from multiraft.cluster.machine import answers
from multiraft.cluster.machine.answers import (
    BUDGET_BYTES,
    DEFERRED,
    SHARE_BYTES,
    BudgetedQuery,
    estimated_bytes,
)
from tests.processes.launcher import serve_hosts
from tests.processes.memory import peak_mib, start_peak
from tests.served.hosts import start_all
from tests.served.machines import Tally, Verbose
from tests.served.test_range_api import filled

SLACK = 6
"""Answers that a worker or trio has yet to let go of."""


def is_unused():
    budget = answers._budget.get()
    return not (budget.held or budget.shares._held or budget.deferred)


@pytest.mark.parametrize("stale", [False, True])
@pytest.mark.parametrize("blocking", [False, True])
async def test_few_large_answers_exist_at_once(tmp_path, monkeypatch, blocking, stale):
    async def ask():
        count, data = await cluster.query(b"", SHARE_BYTES, stale=stale)
        assert len(data) == SHARE_BYTES
        alive.append(count)

    monkeypatch.setattr(answers, "BUDGET_BYTES", SHARE_BYTES)
    monkeypatch.setattr(Verbose, "blocking", blocking)
    gc.collect()
    alive = []
    async with filled(tmp_path, Verbose) as cluster, trio.open_nursery() as nursery:
        for _ in range(24):
            nursery.start_soon(ask)
    assert max(alive) <= 2 + SLACK
    assert is_unused()


async def test_neither_another_group_nor_the_oldest_query_waits():
    def ran(queries):
        return [each.run(bytes) is not DEFERRED for each in queries]

    own = [BudgetedQuery(1, BUDGET_BYTES // 2) for _ in range(6)]
    others = [BudgetedQuery(2, SHARE_BYTES // 2) for _ in range(3)]
    assert ran(own) == [True, True, False, False, False, False]
    assert ran(others) == [True, True, False]
    for each in (*own[:2], *others):
        each.release()
    async with own[2].retrying(), own[3].retrying():
        assert ran(reversed(own[2:])) == [True, True, False, True]
    for each in own[2:]:
        each.release()
    assert is_unused()


async def test_retries_grow_linearly_with_the_queries(tmp_path, monkeypatch):
    page, attempts, run = bytes(SHARE_BYTES), [], BudgetedQuery.run
    monkeypatch.setattr(Verbose, "query", lambda *_: page)
    monkeypatch.setattr(BudgetedQuery, "run", lambda *given: attempts.append(None) or run(*given))
    async with filled(tmp_path, Verbose) as cluster, trio.open_nursery() as nursery:
        for _ in range(2000):
            nursery.start_soon(cluster.query, b"", None)
    assert 2000 < len(attempts) < 20 * 2000
    assert is_unused()


def test_sizes_are_estimated_without_consuming_an_answer():
    data = [bytes(10_000) for _ in range(100)]
    for answer in (
        b"".join(data),
        [each for value in data for each in (b"key", value)],
        {b"%d" % n + key: n for n, key in enumerate(data)},
        {"r": [{"series": [{"points": data}]}]},
        {"next": None, "rows": [{"day": date.min, "data": each} for each in data]},
    ):
        assert estimated_bytes(answer) == pytest.approx(1_000_000, rel=0.05)
    odd = [rows := iter([1]), [], {1}]
    odd.append(odd)
    assert estimated_bytes(odd) < 10_000
    assert [*rows] == [1]


async def test_cancelled_queries_hold_no_budget_and_do_not_begin(tmp_path):
    began, released, asked = threading.Event(), threading.Event(), []

    class Held(Tally):
        blocking = True

        def query(self, request):
            asked.append(request)
            began.set()
            assert released.wait(60)
            return bytes(SHARE_BYTES)

    async with filled(tmp_path, Held) as cluster:
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(cluster.query, b"", b"cancelled")
            await trio.to_thread.run_sync(began.wait, 60)
            nursery.cancel_scope.cancel()
        released.set()
        await cluster.query(b"", b"last")
    assert asked == [b"cancelled", b"last"]
    assert is_unused()


@pytest.mark.parametrize(("change", "key"), [("split", b"60"), ("merge", b"50")])
async def test_a_deferred_scan_follows_a_change_of_its_range(tmp_path, monkeypatch, change, key):
    async def again(group, request):
        monkeypatch.undo()
        await getattr(cluster, change)(key)
        await cluster.propose(b"70", b"")
        return await group.local_query(request)

    async with filled(tmp_path) as cluster:
        monkeypatch.setattr(answers, "BUDGET_BYTES", 0)
        monkeypatch.setattr(answers, "SHARE_BYTES", 0)
        monkeypatch.setattr(Group, "local_query", again)
        assert sum([each.answer async for each in cluster.scan(b"50", None, lambda *span: span)]) == 51


@pytest.mark.slow
def test_a_host_builds_few_large_answers_at_once_for_its_clients(tmp_path):
    with serve_hosts(tmp_path, 1) as hosts:
        addresses = start_all(hosts, "--machines", "tests.served.machines:Verbose")
        with sync.connect_cluster(addresses, attempt_s=60) as cluster, ThreadPoolExecutor(16) as pool:
            alive = [*pool.map(lambda size: cluster.query(b"", size)[0], [BUDGET_BYTES] * 16)]
    assert max(alive) <= 2 + SLACK


@pytest.mark.slow
async def test_a_host_holds_only_a_part_of_many_large_results(tmp_path):
    async def propose():
        sizes.append(len(await cluster.propose(b"", b"%d" % (1 << 20))))

    sizes = []
    with serve_hosts(tmp_path, 1) as hosts:
        addresses = start_all(hosts, "--machines", "tests.served.machines:LargeResults")
        before_mib = start_peak(hosts[0].child.pid)
        async with connect_cluster(addresses, attempt_s=60) as cluster, trio.open_nursery() as nursery:
            for _ in range(400):
                nursery.start_soon(propose)
        assert peak_mib(hosts[0].child.pid) < before_mib + 300
    assert sizes == [1 << 20] * 400
