"""Blocking machines on several threads, and `StateMachine.close`."""

import threading
import time
from contextlib import contextmanager, nullcontext

import attrs
import pytest
import trio

from multiraft import HostConfig, KeyRange, Member, StateMachine, StateMachineFailed, open_host
from tests.sim.cluster import Cluster
from tests.sim.plan import draw_plan


class Watched(StateMachine):
    blocking = True

    def __init__(self):
        self.calls, self.lock = [], threading.Lock()

    @contextmanager
    def call(self, name):
        assert self.lock.acquire(blocking=False), "two calls overlap"
        self.calls.append(name)
        time.sleep(0.001)
        yield
        self.lock.release()

    def apply(self, entries):
        with self.call("apply"):
            return [threading.current_thread().name] * len(entries)

    def query(self, gate):
        with self.call("query"):
            return gate and gate.wait(60)

    def snapshot(self):
        with self.call("snapshot"):
            return [b"."]

    def sync(self):
        with self.call("sync"):
            pass

    def discard(self):
        self.calls.append("discard")

    def close(self):
        self.calls.append("close")
        raise OSError("only logged")


def config(folder, threads, **more):
    return HostConfig(data_dir=folder, listen="127.0.0.1:0", machine_threads=threads, **more)


async def until(condition):
    with trio.fail_after(30):
        while not condition():  # noqa: ASYNC110 - other threads
            await trio.sleep(0.02)


@pytest.mark.full
@pytest.mark.parametrize(("threads", "busy"), [(1, 1), (3, 2), (2, 2)])
async def test_slow_groups_are_named_and_do_not_stall_the_host(tmp_path, threads, busy):
    gate = threading.Event()
    async with open_host(config(tmp_path, threads, stall_timeout_s=0.5), lambda _: Watched()) as host:
        groups = [await host.create_group(number + 1) for number in range(busy)]
        async with trio.open_nursery() as nursery:
            for group in groups:
                nursery.start_soon(group.query, gate)
            await until(lambda: len(host.slow_groups) == busy)
            first = sorted((await host.health()).warnings[:busy])  # threads start in any order
            assert [each.partition(":")[0] for each in first] == [
                f"group {n + 1} is slow" for n in range(busy)
            ]
            assert "is slow" in groups[0].status().warnings[-1]
            if busy < threads:
                for group in groups:
                    nursery.start_soon(group.snapshot)
                await (await host.create_group(9)).propose(b"x")
                await host.group(9).snapshot()
            else:
                await until(lambda: host._scheduler.stalls.occupied_s > 1)
            assert "state machine" not in str((await host.health()).stalled)
            assert groups[0].machine.lock.locked()
            gate.set()
        await until(lambda: not host.slow_groups and not host._scheduler.stalled)


async def test_calls_of_one_group_never_overlap(tmp_path):
    async def use(group):
        for _ in range(10):
            await group.propose(b"x")
            group.stale_query(None)
            await group.query(None)

    class Durable(Watched):
        snapshot_on_demand = True

    async with open_host(config(tmp_path, 4, snapshot_interval_entries=5), lambda _: Durable()) as host:
        groups = [await host.create_group(number) for number in (1, 2, 3)]
        async with trio.open_nursery() as nursery:
            for group in groups * 4:
                nursery.start_soon(use, group)
                nursery.start_soon(group.snapshot)
        assert all("sync" in group.machine.calls for group in groups)


async def test_a_full_disk_does_not_read_applied_index_during_a_query(tmp_path):
    class Durable(Watched):
        snapshot_on_demand = True

        @property
        def applied_index(self):
            self.calls.append("applied_index")
            return 0

    gate = threading.Event()
    async with open_host(config(tmp_path, 2), lambda _: Durable()) as host:
        group, snapshots = await host.create_group(1), host._scheduler._snapshots
        await group.propose(b"x")
        await group.snapshot()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(group.query, gate)
            await until(lambda: "query" in group.machine.calls and not snapshots.busy)
            snapshots.trim(group, group.applied)
            gate.set()
        assert group.machine.calls[-1] == "query"
        snapshots.trim(group, group.applied)
        assert group.machine.calls[-1] == "applied_index"


async def test_a_query_that_is_ahead_of_a_merge_sees_the_keys_before_it(tmp_path):
    class Merging(Watched):
        def query(self, gate):
            super().query(gate)
            return self.key_range

        def check_merge(self, right):
            pass

        def merge(self, *_):
            assert self.key_range == KeyRange()

    async def query():
        assert await left.query(gate) == ranges[1]

    gate, ranges = threading.Event(), {1: KeyRange(end=b"m"), 2: KeyRange(b"m")}
    async with open_host(config(tmp_path, 3), lambda _: Merging()) as host, trio.open_nursery() as nursery:
        await host.create_groups(dict.fromkeys(ranges, (Member(1, host.address),)), key_ranges=ranges)
        left = host.group(1)
        nursery.start_soon(query)
        await until(lambda: "query" in left.machine.calls)
        nursery.start_soon(left.merge, 2)
        await until(lambda: host.taken_into(2))
        gate.set()


@pytest.mark.parametrize("threads", [1, 3])
async def test_a_merge_fails_if_the_machine_cannot_store_its_new_keys(tmp_path, threads):
    class Storing(Watched):
        def __setattr__(self, name, value):
            if name == "key_range" and value == KeyRange():
                raise OSError("no space")
            super().__setattr__(name, value)

        def check_merge(self, right):
            pass

        def merge(self, *_):
            pass

    ranges = {1: KeyRange(end=b"m"), 2: KeyRange(b"m")}
    async with open_host(config(tmp_path, threads), lambda _: Storing()) as host:
        await host.create_groups(dict.fromkeys(ranges, (Member(1, host.address),)), key_ranges=ranges)
        with pytest.raises(StateMachineFailed, match="no space"):
            await host.group(1).merge(2)


async def test_machines_of_a_shared_store_stay_on_one_thread(tmp_path):
    class Store:
        batch = nullcontext

        def __call__(self, group):
            machine = Watched()
            machine.shares_store = group == 1
            return machine

    async with open_host(config(tmp_path, 4), Store()) as host:
        threads = [await (await host.create_group(number)).propose(b"x") for number in (1, 2)]
    assert threads == ["multiraft-apply", "multiraft-machines"]


@pytest.mark.parametrize(("blocking", "threads"), [(False, 1), (True, 1), (True, 3)])
async def test_close_comes_once_and_last(tmp_path, blocking, threads):
    kind = type("Machine", (Watched,), {"blocking": blocking})
    async with open_host(config(tmp_path, threads), lambda _: kind()) as host:
        removed, kept = [(await host.create_group(number)).machine for number in (1, 2)]
        await host.remove_group(1)
        assert (removed.calls, kept.calls) == (["discard", "close"], [])
    assert (removed.calls, kept.calls) == (["discard", "close"], ["close"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_invariants_hold_with_a_pool(seed):
    Cluster(attrs.evolve(draw_plan(seed), blocking=True, durable="memory", machine_threads=3)).run()
