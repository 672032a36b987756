"""The memory that answers to concurrent queries take."""

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
import trio

from multiraft import sync
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.machine import answers
from tests.processes.launcher import serve_hosts
from tests.served.hosts import start_all
from tests.served.machines import Tally, Verbose
from tests.served.test_range_api import config_in, filled

SLACK = 3
"""Answers that a worker or trio has yet to let go of."""


@pytest.mark.parametrize("stale", [False, True])
@pytest.mark.parametrize("blocking", [False, True])
async def test_few_large_answers_exist_at_once_over_all_ranges(tmp_path, monkeypatch, blocking, stale):
    async def ask(key):
        count, data = await cluster.query(key, 1000, stale=stale)
        assert data == bytes(1000)
        alive.append(count)

    monkeypatch.setattr(answers, "BUDGET_BYTES", 1000)
    monkeypatch.setattr(Verbose, "blocking", blocking)
    gc.collect()
    alive, keys = [], [bytes([n]) for n in range(1, 13)]
    config = ClusterConfig(host=config_in(tmp_path), boundaries=keys)
    async with open_cluster(config, Verbose) as cluster, trio.open_nursery() as nursery:
        await cluster.propose_many([(key, b"") for key in keys])
        for key in 2 * keys:
            nursery.start_soon(ask, key)
    assert max(alive) <= 1 + answers.TURNS + SLACK
    assert answers._budget.get().held == 0


async def test_cancelled_queries_hold_no_budget_and_do_not_begin(tmp_path):
    began, released, asked = threading.Event(), threading.Event(), []

    class Held(Tally):
        blocking = True

        def query(self, request):
            asked.append(request)
            began.set()
            assert released.wait(60)
            return request

    async with filled(tmp_path, Held) as cluster:
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(cluster.query, b"", b"cancelled")
            await trio.to_thread.run_sync(began.wait, 60)
            nursery.cancel_scope.cancel()
        released.set()
        assert await cluster.query(b"", b"last") == b"last"
    assert asked == [b"cancelled", b"last"]
    assert answers._budget.get().held == 0


@pytest.mark.parametrize(("change", "key"), [("split", b"60"), ("merge", b"50")])
async def test_a_deferred_scan_follows_a_change_of_its_range(tmp_path, monkeypatch, change, key):
    @asynccontextmanager
    async def turn(*_):
        monkeypatch.undo()
        await getattr(cluster, change)(key)
        await cluster.propose(b"70", b"")
        yield

    async with filled(tmp_path) as cluster:
        monkeypatch.setattr(answers, "BUDGET_BYTES", 0)
        monkeypatch.setattr(answers.BudgetedQuery, "turn", turn)
        assert sum([each.answer async for each in cluster.scan(b"50", None, lambda *span: span)]) == 51


@pytest.mark.slow
def test_a_host_builds_few_large_answers_at_once_for_its_clients(tmp_path):
    with serve_hosts(tmp_path, 1) as hosts:
        addresses = start_all(hosts, "--machines", "tests.served.machines:Verbose")
        with sync.connect_cluster(addresses, attempt_s=60) as cluster, ThreadPoolExecutor(16) as pool:
            alive = [*pool.map(lambda size: cluster.query(b"", size)[0], [answers.BUDGET_BYTES] * 16)]
    assert max(alive) <= 2 + SLACK
