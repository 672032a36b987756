"""Ranges share the event loop and the threads for functions, and a slow call costs the others little."""

import queue
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import closing, suppress
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.ranges import Item, function, open_database
from multiraft.ranges.machine import runner
from multiraft.ranges.machine.rations import RETURN_S, TURN_S, Pace, Turns
from multiraft.ranges.model.outcomes import Rejected
from multiraft.ranges.requests import tasks
from tests.ranges.hosts import add, config, listed
from tests.ranges.simulated_cluster import simulated


def served(costs, turns=60):
    """Each range asks for 16 calls in each turn, in a fixed order. Returns the calls of each turn."""
    shares, now, found = Turns(), 0.0, []
    for _ in range(turns):
        found.append(Counter())
        for group, cost_s in enumerate(costs):
            for _ in range(16):
                if shares.admits(group, now, True):
                    shares.spent_s, now = shares.spent_s + cost_s, now + cost_s
                    found[-1][group] += 1
        assert 0 < shares.spent_s <= 2 * TURN_S + max(costs)
        shares.next_turn(now)
    return found


@pytest.mark.parametrize("cost_s", [0.02, 0.2])
@pytest.mark.parametrize("busy", [1, 2, 10])
def test_busy_ranges_take_turns_and_a_light_one_hardly_waits(busy, cost_s):
    found = served([cost_s] * busy + [1e-5])
    for at in range(len(found) - 2 * busy):
        assert len(sum(found[at : at + 2 * busy], Counter())) == busy + 1
    light = [each[busy] == 16 for each in found]
    assert sum(light) >= (len(found) - busy if cost_s < TURN_S else len(found) // (busy + 1))
    calls = [sum(each[group] for each in found) for group in range(busy)]
    assert max(calls) <= 3 * min(calls)


def test_a_range_that_is_alone_gets_every_turn_whole():
    assert served([0.02]) == [{0: 3}] * 60


def test_nobody_waits_long_for_a_request_that_does_not_return():
    shares = Turns()
    assert shares.admits(1, 0, True)
    shares.spent_s += 0.2
    assert not shares.admits(2, 0, True)
    shares.next_turn(5)
    assert not shares.admits(1, 5, True)
    assert shares.admits(1, 5.001 + RETURN_S, True)


def test_quick_runs_do_not_end_a_penalty_and_a_second_hold_doubles_it():
    pace, now = Pace(), 0
    pace.ran_slowly(now, 3, on_loop=False, timed_out=False)
    assert not pace.is_quick
    for penalty_s in (60, 120, 240):
        pace.ran_quickly(now)
        assert pace.is_quick
        pace.ran_slowly(now, 5, on_loop=True, timed_out=True)
        now += penalty_s
        pace.ran_quickly(now - 1)
        assert not pace.is_quick


@pytest.mark.parametrize("timed_out", [False, True])
def test_a_large_call_in_a_worker_counts_only_if_it_times_out(timed_out):
    pace = Pace()
    pace.ran_quickly(0)
    pace.ran_slowly(5, 5, on_loop=False, timed_out=timed_out)
    assert pace.is_quick != timed_out


@pytest.fixture
def clock(monkeypatch):
    """The runner's, which only functions advance."""
    now = [1.0]
    monkeypatch.setattr(runner, "perf_counter", lambda: now[0])
    return now


@pytest.mark.parametrize(("seconds", "gap_s", "runs"), [(0.5, 7, 4), (0.5, 1, 2), (2, 1, 1)])
async def test_lone_short_pauses_leave_a_function_on_the_event_loop(clock, seconds, gap_s, runs):
    @function("work")
    def work(_, seconds):
        clock[0] += seconds

    with closing(runner.Runner()) as own, suppress(runner.Diverted):
        own.start(0.25)
        own.in_worker(lambda worker: worker.call(work, Item(b"k"), [0]))
        for _ in range(4):
            own.call(work, Item(b"k"), [seconds])
            clock[0] += gap_s
    assert own.usage["work"].calls == 1 + runs


PAUSED = """
import subprocess, sys, trio
from multiraft.ranges import Item, function
from multiraft.ranges.machine.runner import Runner

@function("work", timeout_s=60)
def work(_, script):
    if script:
        subprocess.run(script, shell=True)

async def main():
    own = Runner()
    own.start(0.5)
    while not (own._paces and own._paces["work"].is_quick):
        own.in_worker(lambda worker: worker.call(work, Item(b"k"), [""]))
    own.call(work, Item(b"k"), [sys.argv[1]])
    print(own._paces["work"].is_quick)

trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timing
@pytest.mark.parametrize(
    ("script", "is_quick"), [("kill -STOP $PPID; sleep 2.1; kill -CONT $PPID", True), ("sleep 6", False)]
)
def test_a_pause_of_the_process_is_not_held_against_a_function(script, is_quick):
    assert subprocess.check_output([sys.executable, "-c", PAUSED, script], text=True) == f"{is_quick}\n"


async def test_first_runs_of_two_functions_do_not_see_their_cache_half_filled(monkeypatch):
    monkeypatch.setattr(runner, "OTHER_FIRST_RUN_S", 60)
    prices, seen = [], []

    def look(_):
        for number in () if prices else range(10):
            prices.append(number)
            time.sleep(0.01)
        seen.append(len(prices))

    def run(name):
        own.in_worker(lambda worker: worker.call(function(name)(look), Item(b"k"), []))

    with closing(runner.Runner()) as own:
        own.start(60)
        async with trio.open_nursery() as nursery:
            for name in ("charge", "refund"):
                nursery.start_soon(trio.to_thread.run_sync, run, name)
    assert seen == [10, 10]


def on_loop():
    return threading.current_thread() is threading.main_thread()


@pytest.mark.slow
async def test_a_busy_range_does_not_keep_another_from_the_event_loop(tmp_path, clock):
    @function("score")
    def score(item):
        clock[0] += 0.02
        item.value = b""

    @function("where", read_only=True)
    def where(_):
        return on_loop()

    async def repeat(key):
        while True:
            await db.call(score, key)

    async with (
        open_database(config(tmp_path, boundaries=[b"m"]), [score, where, add, listed]) as db,
        trio.open_nursery() as nursery,
    ):
        await db.batch([(add, b"a", 0), (add, b"z", 0), (where, b"z"), (score, b"a0")])
        for number in range(16):
            nursery.start_soon(repeat, b"a%d" % number)
        for total in range(1, 20):
            began = clock[0]
            assert await db.call(add, b"z", 1) == total
            assert await db.query(where, b"z")
            assert clock[0] - began < 2
        nursery.cancel_scope.cancel()


async def buffered(tx, *call):
    tx.call(*call)


WAYS = {
    "write": lambda db, *call: db.call(*call),
    "read": lambda db, *call: db.query(*call),
    "stale read": lambda db, *call: db.query(*call, stale=True),
    "batch": lambda db, *call: db.batch([(add, b"z", 1), call]),
    "preview": lambda db, *call: db.transact(lambda tx: tx.preview(*call)),
    "transaction": lambda db, *call: db.transact(buffered, *call),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
async def test_a_function_runs_on_the_event_loop_only_while_it_is_quick(tmp_path, clock, way):
    places = []

    @function("work", read_only="read" in way)
    def work(_, seconds):
        clock[0] += seconds
        places.append(on_loop())

    async with open_database(config(tmp_path, boundaries=[b"m"]), [work, add]) as db:
        await db.batch([(add, b"a", 0), (add, b"z", 0)])
        for number, seconds in enumerate((3, 0, 0, 3, 0, 3, 0)):
            await WAYS[way](db, work, b"a%d" % number, seconds)
        clock[0] += 37
        for _ in range(2):
            await WAYS[way](db, work, b"a", 0)
    assert places == [False, False, True, True, False, False, False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize("was_quick", [False, True])
async def test_no_call_sees_a_cache_that_is_half_filled(tmp_path, was_quick):
    prices = {}

    @function("charge", timeout_s=60)
    def charge(item, article):
        for number in () if prices or article is None else range(100):
            prices[number] = 1000 + number
            time.sleep(0.012)
        item.value = b"%d" % prices.get(article, 0)

    async with open_database(config(tmp_path), [charge]) as db:
        if was_quick:
            await db.call(charge, b"first", None)
        async with trio.open_nursery() as nursery:
            for article in range(90, 100):
                nursery.start_soon(db.call, charge, b"%d" % article, article)
        assert [int(await db.get(b"%d" % each)) for each in range(90, 100)] == [*range(1090, 1100)]


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 500])
@pytest.mark.usefixtures("clock")
async def test_a_burst_of_first_calls_mostly_runs_on_the_event_loop(tmp_path, keys):
    places = []
    work = function("work")(lambda item: places.append(on_loop()) or add(item, 1))
    async with open_database(config(tmp_path), [work]) as db:
        await db.put(b"0", b"0")
        async with trio.open_nursery() as nursery:
            for number in range(500):
                nursery.start_soon(db.call, work, b"%d" % (number % keys))
        assert int(await db.get(b"0")) == 500 // keys
    assert sum(places) > 250


@simulated
async def test_a_follower_learns_that_the_function_of_its_convoys_is_quick(fleet, monkeypatch):
    _, follower, _ = await leader_first(fleet)
    own = follower.node.host.group(1).machine.machines.runner

    def divert(function, *_):
        raise runner.Diverted(function.name)

    async def body(tx):
        await tx.get(b"k")
        tx.call(add, b"k", 1)

    monkeypatch.setattr(own, "call", divert)
    async with trio.open_nursery() as nursery:
        for _ in range(30):
            nursery.start_soon(follower.server.transact, body)
    assert await follower.server.get(b"k") == b"30"
    assert own.usage["add"].calls


async def leader_first(fleet):
    hosts = await fleet.start(3, functions=[add])
    await fleet.place(1, *hosts)
    await trio.sleep(3)
    return sorted(hosts, key=lambda each: each.node.host.group(1).leader.address != each.address)


@simulated
async def test_the_leader_runs_the_write_that_it_sent_back(fleet, monkeypatch):
    """Otherwise it would never see that the function is quick."""
    leader, follower, _ = await leader_first(fleet)
    with monkeypatch.context() as patch:
        patch.setattr(leader.node.host.group(1).machine.machines.runner, "limit_s", -1)
        assert await follower.server.call(add, b"k", 1) == 1
    assert [
        each.node.host.group(1).machine.machines.runner.usage["add"].calls for each in (leader, follower)
    ] == [1, 0]


@pytest.mark.parametrize("has_run", [True, False])
async def test_only_a_function_that_blocks_a_peer_leaves_the_event_loop_and_only_meanwhile(clock, has_run):
    other = function("other")(lambda _: "ran")
    with closing(runner.Runner()) as own:
        own.start(0.25)
        own.in_worker(lambda worker: worker.call(other, Item(b"k"), []))
        if has_run:
            own.in_worker(lambda worker: worker.call(add, Item(b"k"), [1]))
        own.blocks_a_peer(add)
        assert own.call(other, Item(b"k"), []) == "ran"
        for _ in range(2):
            with pytest.raises(Rejected):
                own.call(add, Item(b"k"), [1])
            clock[0] += 2
            own.in_worker(lambda worker: worker.call(add, Item(b"k"), [1]))
        assert own.call(add, Item(b"k"), [1]) == 1


async def test_a_call_that_blocks_the_event_loop_is_announced_again_and_again():
    @function("stuck", timeout_s=None)
    def stuck(_, count):
        for _ in range(count):
            assert announced.get(timeout=30) == "stuck"

    announced = queue.SimpleQueue()
    with closing(runner.Runner()) as own:
        own.start(0.05)
        own.on_blocked = announced.put
        while True:
            own.in_worker(lambda worker: worker.call(stuck, Item(b"k"), [0]))
            with suppress(runner.Diverted):  # a pause of this machine made it look slow
                own.call(stuck, Item(b"k"), [3])
                break


@pytest.mark.parametrize("kind", ["function", "in turn", "reader"])
async def test_a_backlog_for_the_threads_lets_another_range_in(kind, monkeypatch):
    monkeypatch.setattr(tasks, "HEAD_START_S", 0)
    go_on, order = threading.Event(), []

    def job(group):
        order.append(group)
        assert go_on.wait(30)

    async with trio.open_nursery() as nursery:
        threads = tasks.Tasks(nursery)
        start = threads.in_thread if kind == "reader" else threads.in_function_thread
        options = {"in_turn": True} if kind == "in turn" else {}
        for group in [1] * 40 + [2]:
            nursery.start_soon(partial(start, partial(job, group), group=group, **options))
            await wait_all_tasks_blocked()
        with trio.fail_after(10):
            while kind == "function" and 2 not in order:  # noqa: ASYNC110 - set by a thread
                await trio.sleep(0.001)
        go_on.set()
    assert order.index(2) < 20


async def test_a_cancelled_function_keeps_its_slot_until_its_thread_ends(monkeypatch):
    monkeypatch.setattr(tasks, "HEAD_START_S", 0)
    go_on = threading.Event()
    async with trio.open_nursery() as nursery:
        threads = tasks.Tasks(nursery)
        try:
            for _ in range(20):
                async with trio.open_nursery() as callers:
                    callers.start_soon(threads.in_function_thread, go_on.wait, False, 1)
                    await wait_all_tasks_blocked()
                    callers.cancel_scope.cancel()
            with trio.fail_after(10):
                assert await threads.in_function_thread(int, group=2) == 0
                go_on.set()
                assert await threads.in_function_thread(int, group=1) == 0
        finally:
            go_on.set()
