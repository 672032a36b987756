"""Ranges share the event loop and the threads for functions, and a slow call costs the others little."""

import threading
from collections import Counter
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.ranges import function, open_database
from multiraft.ranges.machine import runner
from multiraft.ranges.machine.rations import PENALTY_S_MAX, RETURN_S, TURN_S, Penalties, Turns
from multiraft.ranges.machine.watchdog import Interrupted
from multiraft.ranges.requests import tasks
from tests.ranges.hosts import add, config, listed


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


def test_a_penalty_spreads_and_grows_until_a_quiet_time():
    penalties = Penalties()

    def covered(now):
        return [penalties.covers(*place, now) for place in ((1, b"a"), (1, b"b"), (2, b"z"))]

    for _ in range(3):
        penalties.interrupted(1, b"a", 0, 0.25)
    assert (covered(1.9), covered(2)) == ([True, False, False], [False] * 3)
    for group, key, everywhere in ((1, b"c", False), (3, b"x", False), (4, b"y", True)):
        penalties.interrupted(group, key, 0, 0.25)
        assert covered(0.4) == [True, True, everywhere]
    for number in range(2000):
        penalties.interrupted(1, b"%d" % number, 0, 0.25)
    assert covered(PENALTY_S_MAX - 1) == [True, True, False], "one range alone prolongs no other's penalty"
    assert covered(PENALTY_S_MAX) == [False] * 3
    penalties.interrupted(1, b"a", 100, 0.25)
    assert covered(100) == [True, False, False]


@pytest.mark.parametrize("ranges", [1, 2, 8])
@pytest.mark.parametrize("keys", [1, 1000])
@pytest.mark.parametrize("pause_s", [0.4, 2.5])
def test_quick_calls_excuse_no_frequent_slow_ones_and_do_not_pay_for_rare_ones(pause_s, keys, ranges):
    penalties, interrupts, moved = Penalties(), 0, 0
    for number in range(100):
        now, group = number * pause_s, number % ranges
        key = b"%d %d" % (group, number % keys)
        if not penalties.covers(group, key, now):
            penalties.finished(key, now)
            penalties.interrupted(group, key, now, 0.25)
            interrupts += 1
        moved += penalties.covers(group, b"quick", now)
    assert interrupts <= 16 if pause_s < 1 else not moved


@pytest.fixture
def clock(monkeypatch):
    """The runner's, which only functions advance."""
    now = [1.0]
    monkeypatch.setattr(runner, "perf_counter", lambda: now[0])
    return now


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
        await db.batch([(add, b"a", 0), (add, b"z", 0)])
        for number in range(16):
            nursery.start_soon(repeat, b"a%d" % number)
        for total in range(1, 20):
            began = clock[0]
            assert await db.call(add, b"z", 1) == total
            assert await db.query(where, b"z")
            assert clock[0] - began < 2
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_one_slow_call_moves_no_other_key_to_a_worker(tmp_path, clock):
    interrupts = []

    @function("work")
    def work(item, is_slow):
        if is_slow and on_loop():
            clock[0] += 0.2
            interrupts.append(item.key)
            raise Interrupted
        return on_loop()

    async with open_database(config(tmp_path, boundaries=[b"m"]), [work]) as db:
        await db.put(b"z", b"")
        for _ in range(3):
            assert not await db.call(work, b"report", True)
            assert await db.call(work, b"visits", False)
            assert not await db.call(work, b"report", False)
            clock[0] += 10
            assert await db.call(work, b"report", False)
        interrupts.clear()
        for number in range(6):
            await db.call(work, b"a%d" % number, True)
        assert interrupts == [b"a0", b"a1"]
        assert await db.call(work, b"z", False)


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
