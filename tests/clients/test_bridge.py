"""Opening, closing, cancellation and errors across the trio thread."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar

import pytest
import trio

import multiraft
from multiraft import (
    ConfigError,
    DataDirInUse,
    GroupCreated,
    GroupNotFound,
    HostClosed,
    OutcomeUnknown,
    StateMachine,
    aio,
    cluster,
    ranges,
    sync,
)
from multiraft.cli.ports import free_ports
from multiraft.runtime.poller import PollingClock
from tests.ranges.hosts import add, config

pytestmark = [pytest.mark.slow, pytest.mark.timing, pytest.mark.full]


class Counter(StateMachine):
    total = 0

    def __init__(self, _group):
        pass

    def apply(self, entries):
        self.total += len(entries)
        return [*range(self.total - len(entries) + 1, self.total + 1)]

    def query(self, _request):
        return self.total

    def snapshot(self):
        return [b"%d" % self.total]

    def restore(self, chunks):
        self.total = int(b"".join(chunks))


@pytest.fixture(autouse=True)
def no_thread_is_left():
    before = set(threading.enumerate())
    yield
    assert not [each for each in set(threading.enumerate()) - before if each.name == "multiraft"]


def under_asyncio(check):
    def test(tmp_path):
        asyncio.run(check(tmp_path))

    return test


@under_asyncio
async def test_the_trio_api_points_to_the_bridge(folder):
    for opener, *args in [
        (multiraft.open_host, config(folder).host, Counter),
        (cluster.open_cluster, config(folder), Counter),
        (ranges.open_database, config(folder)),
        (ranges.connect, []),
    ]:
        with pytest.raises(RuntimeError, match=f"multiraft.aio.{opener.__name__} "):
            await opener(*args).__aenter__()


@under_asyncio
async def test_a_host_under_asyncio(folder):
    async with aio.open_host(config(folder).host, Counter) as host:
        events = host.events()
        group = await host.create_group(1)
        assert await group.wait_leader() == group.leader == await anext(group.leadership())
        assert sorted(await asyncio.gather(*(group.propose(b"x") for _ in range(100)))) == [*range(1, 101)]
        assert await group.query(None) == group.stale_query(None) == 100
        assert (host.groups, host.leading, host.group(1)) == ({1: group}, {group}, group)
        assert isinstance(await anext(events), GroupCreated)
        with pytest.raises(GroupNotFound):
            host.group(2)
    with pytest.raises(HostClosed):
        await group.propose(b"x")


def test_an_embedded_host_polls_with_its_clock_and_measures_every_lone_call(tmp_path):
    class Asks(Counter):
        def apply(self, entries):
            assert isinstance(trio.lowlevel.current_clock(), PollingClock)
            assert trio.lowlevel.current_task()
            return super().apply(entries)

    with sync.open_host(config(tmp_path).host, Asks) as host:
        group = host.create_group(1)
        assert [(group.propose(b"x"), group.query(None)) for _ in range(50)][-1] == (50, 50)
        timings = host.timings()
        assert (timings.writes.count, timings.reads.count) == (50, 50)


def test_every_call_that_races_with_closing_gets_an_answer(tmp_path):
    def call_until_closed(group):
        with pytest.raises((HostClosed, OutcomeUnknown)):  # noqa: PT012 - whichever call is the last
            while True:
                group.query(None)
        with pytest.raises(HostClosed):
            group.query(None)

    for number in range(5):
        with ThreadPoolExecutor(4) as pool:
            with sync.open_host(config(tmp_path / str(number)).host, Counter) as host:
                group = host.create_group(1)
                calls = [pool.submit(call_until_closed, group) for _ in range(4)]
                group.propose(b"x")
            for call in calls:
                call.result(30)


def test_a_cluster_shared_by_threads(tmp_path):
    async def reenter(_cluster):
        shared.query(b"a", None)

    with (
        sync.open_cluster(config(tmp_path, boundaries=[b"m"]), Counter) as shared,
        ThreadPoolExecutor(8) as pool,
    ):
        assert sorted(pool.map(shared.propose, [b"a"] * 50, [b"x"] * 50)) == [*range(1, 51)]
        assert [part.answer for part in shared.scan(b"", None, None)] == [50, 0]
        assert [each.address for each in shared.hosts.values()] == [shared.host.address]
        with pytest.raises(RuntimeError, match="deadlock"):
            shared.run_in_trio(reenter)


def test_errors_leave_the_block_bare(tmp_path):
    settings = config(tmp_path)
    with pytest.raises(ConfigError), sync.open_database(settings.host):
        pass
    with pytest.raises(KeyboardInterrupt), sync.open_database(settings):
        raise KeyboardInterrupt
    with sync.open_database(settings), pytest.raises(DataDirInUse), sync.open_database(config(tmp_path)):
        pass


@under_asyncio
async def test_opening_and_closing_can_be_cancelled(folder):
    async def serve(settings):
        async with aio.open_database(settings):
            opened.set()
            await asyncio.Future()

    opened = asyncio.Event()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(serve(config(folder / "a", join=[f"127.0.0.1:{free_ports(1)[0]}"])), 0.2)
    task = asyncio.create_task(serve(settings := config(folder / "b")))
    await opened.wait()
    while task.cancel():
        await asyncio.wait([task], timeout=0.001)
    assert task.cancelled()
    async with aio.open_database(settings) as db:
        assert await db.count() == 0


@under_asyncio
async def test_closing_ends_every_call_with_a_true_outcome(folder):
    async def write(key):
        done = 0
        try:
            while True:
                done = await db.call(add, key, 1)
        except HostClosed as error:
            return {done, done + isinstance(error, OutcomeUnknown)}

    async with aio.open_database(settings := config(folder), [add]) as db:
        waiting = asyncio.create_task(db.wait([await db.watch(b"idle")]))
        writers = {b"%d" % n: asyncio.create_task(write(b"%d" % n)) for n in range(32)}
        await db.wait([await db.watch(b"0")])
    with pytest.raises(HostClosed):
        await waiting
    async with aio.open_database(settings, [add]) as reopened:
        for key, writer in writers.items():
            assert int(await reopened.get(key) or 0) in await writer


@under_asyncio
async def test_a_body_runs_in_the_callers_task_and_is_cancelled_with_it(folder):
    async def body(tx):
        await asyncio.gather(tx.get(b"a"), tx.get(b"b"))
        tx.put(b"a", user.get())
        scope.reschedule(0)
        await asyncio.Future()

    user = ContextVar("user")
    async with aio.open_database(config(folder)) as db:
        user.set(b"caller")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as scope:
                await db.transact(body)
        assert await db.get(b"a") is None
        async with asyncio.timeout(30):
            while db._portal._running:
                await db.count()


def test_timeouts_lose_no_change(tmp_path):
    with sync.open_database(config(tmp_path), [add]) as db, ThreadPoolExecutor(1) as pool:
        with pytest.raises(TimeoutError), sync.timeout(0.05):
            db.wait([db.watch(b"a")])
        db.retain_changes(b"", None, 600)
        feed, values = db.changes(b"", None), []
        assert next(feed).changes == []
        pool.map(db.call, [add] * 50, [b"a"] * 50, [1] * 50)
        limit_s = 0.0001
        while 50 not in values:
            with suppress(TimeoutError), sync.timeout(limit_s := 2 * limit_s):
                values += [int(each.value) for each in next(feed).changes]
                limit_s = 0.0001
        assert values == [*range(1, 51)]


def test_threads_that_time_out_leave_no_other_thread_blocked(tmp_path):
    def work(number):
        for turn in range(100):
            with suppress(TimeoutError), sync.timeout(turn / 50_000):
                db.get(b"a")
            db.call(add, b"a", number)

    with sync.open_database(config(tmp_path), [add]) as db, ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(16)))
        assert db.get(b"a") == b"12000"


def test_a_failed_host_fails_later_calls_and_its_block(tmp_path):
    async def crash():
        raise OSError("broken")

    async def start_crash(db):
        db._local.sender.tasks.nursery.start_soon(crash)

    with pytest.raises(OSError, match="broken"), sync.open_database(config(tmp_path)) as db:  # noqa: PT012 - at exit
        db.run_in_trio(start_crash)
        db._portal._thread.join()
        with pytest.raises(HostClosed) as stopped:
            db.get(b"a")
    assert "broken" in str(stopped.value)


def test_blocking_code_refuses_an_async_body(tmp_path):
    async def body(tx):
        tx.put(b"a", b"1")

    with sync.open_database(config(tmp_path)) as db, pytest.raises(TypeError, match="async"):
        db.transact(body)


def test_generators_run_in_the_callers_thread(tmp_path):
    with sync.open_database(config(tmp_path), [add]) as db:
        db.put(b"a", b"1")
        calls, seen = ((add, key, 1) for key, _ in db.scan()), map(db.watch, [b"a"])
        assert db.batch(calls, watch=seen) == [2]


def test_no_exception_of_a_callers_trio_function_stops_the_host(tmp_path):
    async def leave(_db):
        raise SystemExit

    with sync.open_database(config(tmp_path)) as db:
        with pytest.raises(SystemExit):
            db.run_in_trio(leave)
        assert db.count() == 0


def test_misuse_of_the_blocking_api_is_refused_before_any_write(tmp_path):
    def generator(tx):
        yield tx.put(b"a", b"1")

    with sync.open_database(config(tmp_path)) as db:
        with pytest.raises(TypeError, match="yield"):
            db.transact(generator)
        with pytest.raises(ValueError, match="NaN"), sync.timeout(float("nan")):
            db.put(b"a", b"1")
        assert (db.count(), db.upgraded) == (0, True)


def test_another_event_loop_can_close(tmp_path):
    opening, loop = aio.open_database(config(tmp_path)), asyncio.new_event_loop()
    db = loop.run_until_complete(opening.__aenter__())
    loop.close()
    asyncio.run(opening.__aexit__(None, None, None))
    with pytest.raises(HostClosed):
        asyncio.run(db.count())


FORKS = """
import os, signal
from multiraft import HostConfig, sync
from multiraft.cluster import ClusterConfig
from multiraft.storage.files import OsFiles

def use(name):
    with sync.open_database(ClusterConfig(host=HostConfig(data_dir=name, listen="127.0.0.1:0"))) as db:
        db.put(b"a", b"1")

use("parent")
unlock, (reader, writer) = OsFiles().lock("lock"), os.pipe()
if os.fork() == 0:
    try:
        signal.alarm(100)
        os.close(writer)
        os.read(reader, 1)
        use("child")
    except Exception as error:
        print(error, flush=True)
    finally:
        os._exit(0)
unlock()
OsFiles().lock("lock")()
os.close(writer)
os.wait()
use("child")
"""


def test_a_forked_child_neither_keeps_a_lock_nor_hangs_in_rocksdb(tmp_path):
    assert "was forked" in subprocess.check_output([sys.executable, "-c", FORKS], cwd=tmp_path, text=True)
