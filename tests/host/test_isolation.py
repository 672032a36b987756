"""What follows from one machine's failure or slowness: at startup, at removal, and for others' snapshots."""

import errno
import threading
from collections import Counter
from contextlib import nullcontext
from functools import partial
from itertools import cycle

import attrs
import pytest
import trio

from multiraft import (
    GroupExists,
    KeyRange,
    Member,
    ProposalDropped,
    StateMachine,
    StateMachineFailed,
    StorageFailed,
    open_host,
)
from multiraft.engine.groups.halves import Half
from multiraft.engine.queues.background import PATIENCE_S, has_room
from tests.api.programs import Accounts, host_config, until
from tests.cluster.tenant_fleet import Lists, restart, start
from tests.ranges import hosts as simulation
from tests.ranges.simulated_cluster import simulated
from tests.scheduler.bench_host import Answer, BenchHost


class Machines:
    """A factory, and what its machines did. A `(group, hook)` in `broken` raises; one in `held` waits."""

    def __init__(self, **attributes):
        self.attributes, self.calls, self.broken, self.held = attributes, [], set(), set()
        self.go_on = threading.Event()

    def __call__(self, group):
        self.do(group, "factory")
        return Machine(self, group)

    def do(self, group, hook):
        self.calls.append((group, hook))
        if (group, hook) in self.broken:
            raise OSError(errno.EIO, f"{hook} is broken")
        if (group, hook) in self.held:
            assert self.go_on.wait(90)


class Shared(Machines):
    batch = nullcontext


class Machine(StateMachine):
    def __init__(self, machines, group):
        vars(self).update(machines.attributes, do=lambda hook: machines.do(group, hook))

    def apply(self, entries):
        return [b"done"] * len(entries)

    def snapshot(self):
        return (self.do("chunk") or b"." for _ in range(3))

    def restore(self, chunks):
        list(chunks)

    def sync(self):
        self.do("sync")

    def discard(self):
        self.do("discard")


def bench(machines, *groups):
    host = BenchHost(machines=machines)
    for group in groups:
        host.create(group)
    return host


def wait(host, seconds):
    for _ in range(round(seconds / host.config.tick_interval_s)):
        host.tick()
        host.settle()


def test_a_host_starts_beside_a_group_whose_factory_raises_and_keeps_its_log():
    machines = Machines()
    files = bench(machines, 1, 2).power_cut()
    machines.broken = {(1, "factory")}
    host = BenchHost(files, machines)
    host.settle()
    failed = host.scheduler.groups[1].failed
    assert isinstance(failed, StateMachineFailed)
    assert "group 1: the machine factory raised OSError(5, 'factory is broken')" in str(failed)
    assert host.scheduler.groups[2].leader is not None
    machines.broken = set()
    assert BenchHost(host.power_cut(), machines).scheduler.groups[1].failed is None


def test_a_host_whose_groups_all_fail_to_open_raises_the_first_cause():
    machines = Machines()
    files = bench(machines, 1, 2).power_cut()
    machines.broken = {(1, "factory"), (2, "factory")}
    with pytest.raises(StorageFailed, match=r"no group could be opened.*factory is broken"):
        BenchHost(files, machines)


@pytest.mark.parametrize("hook", ["factory", "discard"])
@pytest.mark.parametrize("attributes", [{}, {"blocking": True}, {"snapshot_on_demand": True}])
def test_a_failed_removal_is_retried_with_backoff_and_keeps_the_log_until_it_succeeds(hook, attributes):
    machines = Machines(**attributes)
    files = bench(machines, 1, 2).power_cut()
    machines.broken = {(1, hook)}
    host, answer = BenchHost(files, machines), Answer()
    machines.calls.clear()
    host.registry.remove_group(1, answer)
    wait(host, 40)
    assert isinstance(answer.error, StorageFailed)
    assert f"{hook} is broken" in str(answer.error)
    assert machines.calls.count((1, hook)) == 7, "after 0, 0.5, 1.5, 3.5, 7.5, 15.5 and 31.5 s"
    assert host.scheduler.guard.warnings() == [str(answer.error)]
    assert 1 in host.store.groups(), "a later group would take the machine's state for its own"
    with pytest.raises(GroupExists):
        host.start_creating(Answer(), 1)
    machines.broken = set()
    wait(host, 16)
    assert machines.calls[-1] == (1, "discard")
    assert 1 not in host.store.groups()
    assert not host.scheduler.guard.warnings()
    assert host.create(1).failed is None


@pytest.mark.parametrize("attributes", [{}, {"blocking": True}, {"snapshot_on_demand": True}])
def test_a_crash_in_discard_brings_no_group_back(attributes):
    machines = Machines(**attributes)
    host = bench(machines, 1, 2)
    host.registry.remove_group(1, Answer())
    for times in (1, 2):  # also in the discard after the restart
        steps = cycle([host.passes, host.writer.sync, host.apply_executor.run, host.snapshot_executor.run])
        while machines.calls.count((1, "discard")) < times:
            next(steps)()
        host = BenchHost(host.power_cut(), machines)
        assert [*host.scheduler.groups] == [2]
    host.settle()
    assert machines.calls.count((1, "discard")) == 3
    assert [*host.store.groups()] == [2]


async def test_a_merged_group_whose_discard_fails_is_deleted_later(tmp_path):
    tries, broken = [], [True]

    class Stubborn(Accounts):
        def discard(self):
            tries.append(self)
            if broken:
                raise OSError(errno.EBUSY, "busy")

    async with open_host(host_config(tmp_path, "a"), lambda _: Stubborn()) as host:
        left = await host.create_group(1)
        await left.set_key_range(KeyRange())
        right = await left.split(b"m", at=b"m")
        await left.merge(right.id)
        for _ in range(2):  # it waits for what it took in
            with trio.fail_after(30), pytest.raises(StorageFailed, match=f"group {right.id}.*busy"):
                await host.remove_group(1)
        broken.clear()
        await until(lambda: not host.is_changing(right.id))
        assert left.machine not in tries
        await host.remove_group(1)
        assert tries[-2:] == [right.machine, left.machine]


@simulated
async def test_drop_range_reports_a_failed_discard_and_the_range_can_be_created_after_a_retry(
    fleet, monkeypatch
):
    a, b, _ = await start(fleet, 3)
    discard, broken = Lists.discard, [b]

    def failing(machine):
        if machine.host in broken:
            raise OSError(errno.EBUSY, "busy")
        discard(machine)

    monkeypatch.setattr(Lists, "discard", failing)
    group = await a.node.create_range(b"a", b"b")
    await b.node.propose(b"a", b"a:1")
    for restarts in (False, True, False):
        with pytest.raises(StorageFailed, match=rf"range is dropped.*group {group}.*busy.*at h2:1"):
            await a.node.drop_range(b"a")
        if restarts:
            await restart(b)
            await trio.sleep(2)
    assert any(f"group {group}" in each for each in b.node.status().warnings)
    again = await a.node.create_range(b"a", b"b")
    await trio.sleep(5)
    assert ("make", again) not in b.calls, "machines may store data by key"
    broken.clear()
    await simulation.until(lambda: again in b.node.host.groups)
    assert b.calls[-2:] == [("discard", group), ("make", again)]
    assert await b.node.propose(b"a", b"a:1") == 1


@simulated
async def test_a_cluster_host_starts_beside_a_broken_tenant_and_can_drop_it(fleet, monkeypatch):
    a, b, _ = await start(fleet, 3)
    bad, init, broken = await a.node.create_range(b"a", b"b"), Lists.__init__, [b]
    await a.node.create_range(b"b", b"c")
    await b.node.propose(b"a", b"a:1")

    def failing(machine, host, group):
        if group == bad and host in broken:
            raise ValueError("not a database")
        init(machine, host, group)

    monkeypatch.setattr(Lists, "__init__", failing)
    await restart(b)
    assert "not a database" in b.node.host.group(bad).status().failed
    assert await b.node.propose(b"b", b"b:1") == 1
    assert await b.node.propose(b"a", b"a:2", idempotency_key=b"k") == 2, "through another replica"
    broken.clear()
    await a.node.drop_range(b"a")
    await simulation.until(lambda: ("discard", bad) in b.calls)


@pytest.mark.parametrize("factory", [Machines, Shared])
def test_a_failed_sync_stops_the_host_only_if_the_store_is_shared(factory):
    machines = factory(snapshot_on_demand=True)
    host, answer = bench(machines, 1, 2), Answer()
    machines.broken = {(1, "sync")}
    host.scheduler.want_snapshot(host.scheduler.groups[1], answer)
    host.settle()
    assert "sync is broken" in str(answer.error)
    assert (1, "chunk") not in machines.calls, "no file may lead to a compaction beyond what is synced"
    assert bool(host.failures) == (host.scheduler.groups[2].failed is not None) == (factory is Shared)


def test_jobs_beyond_the_usual_number_begin_only_beside_slow_ones():
    assert has_room([5.0], 5.0, usual=2, most=4)
    assert not has_room([0.0, 5.0], 5.0, usual=2, most=4)
    assert has_room([0.0, 5.0], 5.0 + PATIENCE_S, usual=2, most=4)
    assert not has_room([0.0, 0.0, 5.0], 5.0 + PATIENCE_S, usual=2, most=4)
    assert has_room([0.0, 0.0, 5.0], 5.0 + 2 * PATIENCE_S, usual=2, most=4)
    assert not has_room([0.0] * 4, 1000.0, usual=2, most=4)


@pytest.mark.slow
@pytest.mark.parametrize(("factory", "threads"), [(Machines, 2), (Shared, 1)])
async def test_stuck_snapshots_spare_other_groups(tmp_path, factory, threads):
    machines = factory(snapshot_on_demand=True, syncs_any_time=factory is Shared)
    config = host_config(tmp_path, "a", machine_threads=threads)
    machines.held = {(group, "chunk") for group in (1, 2, 3)}

    async def stuck(group):
        with pytest.raises(Exception, match="group 1") if group.id == 1 else nullcontext():
            await group.snapshot()

    async with open_host(config, machines) as host, trio.open_nursery() as nursery:
        try:
            for number in (1, 2, 3):
                nursery.start_soon(stuck, await host.create_group(number))
            await until(lambda: machines.held <= {*machines.calls})
            nursery.start_soon(host.remove_group, 1)
            with trio.fail_after(60):
                other = await host.create_group(4)
                await other.propose(b"x")
                await other.snapshot()
                await host.remove_group(4)
            assert (1, "discard") not in machines.calls, "its snapshot is still being read"
        finally:
            machines.go_on.set()
    calls = Counter(machines.calls)
    assert (calls[1, "chunk"], calls[1, "discard"], calls[2, "chunk"]) == (1, 1, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("factory", "threads", "overlaps"), [(Machines, 1, 0), (Shared, 2, 0), (Machines, 2, 1)]
)
async def test_syncs_overlap_only_with_machine_threads_and_no_shared_store(
    tmp_path, factory, threads, overlaps
):
    machines = factory(snapshot_on_demand=True)
    machines.held = {(1, "sync")}
    config = host_config(tmp_path, "a", machine_threads=threads)
    async with open_host(config, machines) as host, trio.open_nursery() as nursery:
        try:
            first, second = await host.create_group(1), await host.create_group(2)
            nursery.start_soon(first.snapshot)
            await until(lambda: (1, "sync") in machines.calls)
            nursery.start_soon(second.snapshot)
            await until(lambda: (2, "sync") in machines.calls if overlaps else host.slow_groups)
            assert machines.calls.count((2, "sync")) == overlaps
            await (await host.create_group(3)).propose(b"x")
        finally:
            machines.go_on.set()


async def test_a_backlog_that_fills_the_hosts_budget_leaves_a_margin_for_other_groups(tmp_path):
    limit = 1 << 20
    config = host_config(tmp_path, "a", max_host_uncommitted_bytes=limit, drain_s=0.01)
    async with open_host(config, Machines()) as host:
        lonely = [Member(1, host.address), Member(2, "127.0.0.1:1")]
        stuck = [*(await host.create_groups(dict.fromkeys(range(1, 67), lonely))).values()]
        other = await host.create_group(99)
        for _ in range(4):
            stuck[0].start_proposal(bytes(limit // 4), Answer())
        for group, size in ((stuck[0], 1), (other, 1025)):
            with pytest.raises(ProposalDropped, match="max_host_uncommitted_bytes"):
                await group.propose(bytes(size))
        assert await other.propose(bytes(1024)) == b"done"
        for group in stuck[1:65]:
            group.start_proposal(bytes(1024), Answer())
        with pytest.raises(ProposalDropped, match="max_host_uncommitted_bytes"):
            await stuck[65].propose(b"x")


@pytest.mark.parametrize("hook", ["discard", "factory"])
def test_a_failed_removal_goes_on_after_a_restart(hook):
    machines = Machines()
    host, answer = bench(machines, 1), Answer()
    machines.broken = {(1, "discard")}
    host.registry.remove_group(1, answer)
    host.settle()
    machines.broken = {(1, hook)}
    host = BenchHost(host.power_cut(), machines)
    host.settle()
    assert not host.scheduler.groups, "it would serve from what is left of its state"
    assert f"{hook} is broken" in host.registry.deletion_failure(1)
    machines.broken = set()
    wait(host, 1)
    assert machines.calls[-1] == (1, "discard")
    assert not host.store.groups()


async def test_a_resumed_removal_has_the_keys_from_after_a_split(tmp_path):
    seen, broken = [], [True]

    class Stubborn(Accounts):
        def discard(self):
            seen.append(self.key_range)
            if broken:
                raise OSError(errno.EBUSY, "busy")

    config = host_config(tmp_path, "a", leader_wait_s=1.0)
    async with open_host(config, lambda _: Stubborn()) as host:
        left = await host.create_group(1)
        await left.set_key_range(KeyRange())
        await left.snapshot()
        await left.split(b"m", at=b"m")
        with pytest.raises(StorageFailed):
            await host.remove_group(1)
    seen.clear()
    async with open_host(config, lambda _: Stubborn()) as host:
        with pytest.raises(GroupExists, match="busy"):
            await host.create_group(1)
        broken.clear()
        await until(lambda: not host.is_changing(1))
    assert set(seen) == {KeyRange(b"", b"m")}


def test_a_blank_member_keeps_its_id_until_its_leftovers_are_discarded():
    machines = Machines(snapshot_on_demand=True)
    host = bench(machines, 1)
    parent, half = host.scheduler.groups[1], Half(1, 2, 5, (1,))
    parent.membership = attrs.evolve(parent.membership, halves=(half,))
    machines.broken = {(2, "discard")}
    host.scheduler.splits.births.make_blank(parent, half)
    with pytest.raises(GroupExists):
        host.start_creating(Answer(), 2)
    wait(host, 10)
    assert machines.calls.count((2, "discard")) == 5, "with backoff"
    assert "discard is broken" in host.scheduler.guard.warnings(2)[0]
    machines.broken = set()
    wait(host, 8)
    assert 2 in host.scheduler.groups
    assert not host.scheduler.guard.warnings()


@simulated
async def test_a_range_waits_for_the_discard_of_a_moved_replica_with_its_keys(fleet, monkeypatch):
    a, b = await start(fleet, 2)
    discard, broken = Lists.discard, [b]

    def failing(machine):
        if machine.host in broken:
            raise OSError(errno.EBUSY, "busy")
        discard(machine)

    monkeypatch.setattr(Lists, "discard", failing)
    old = await a.node.create_range(b"a", b"z")
    await a.node.move(old, to=[a.address])
    await simulation.until(lambda: b.node.host.deletion_failure(old))
    half = await a.node.split(b"m")
    await trio.sleep(2)
    await a.node.move(half, to=[b.address])
    await trio.sleep(10)
    await restart(b)
    await trio.sleep(10)
    assert ("make", half) not in b.calls
    broken.clear()
    await simulation.until(lambda: half in b.node.host.groups)
    assert b.calls[-2:] == [("discard", old), ("make", half)]


@pytest.mark.parametrize("attributes", [{}, {"snapshot_on_demand": True}])
async def test_by_default_one_thread_reads_chunks_and_makes_the_store_calls(tmp_path, attributes):
    class Placed(Machines):
        def do(self, _, hook):
            self.calls.append((hook, threading.current_thread().name))

    machines = Placed(**attributes)
    async with open_host(host_config(tmp_path, "a"), machines) as host:
        await (await host.create_group(1)).snapshot()
    hooks = {"chunk", "sync"} if attributes else {"chunk"}
    assert {thread for hook, thread in machines.calls if hook in hooks} == {"multiraft-snapshots"}


@pytest.mark.slow
@pytest.mark.parametrize(("threads", "overlaps"), [(1, False), (2, True)])
async def test_lazy_snapshots_in_memory_overlap_only_with_machine_threads(tmp_path, threads, overlaps):
    machines = Machines()
    machines.held = {(1, "chunk")}

    class InMemory(Machine):
        sync, discard = StateMachine.sync, StateMachine.discard

    config = host_config(tmp_path, "a", machine_threads=threads)
    async with open_host(config, partial(InMemory, machines)) as host, trio.open_nursery() as nursery:
        try:
            nursery.start_soon((await host.create_group(1)).snapshot)
            await until(lambda: (1, "chunk") in machines.calls)
            nursery.start_soon((await host.create_group(2)).snapshot)
            await until(lambda: (2, "chunk") in machines.calls if overlaps else host.slow_groups)
            assert ((2, "chunk") in machines.calls) == overlaps
            await host.remove_group((await host.create_group(3)).id)
        finally:
            machines.go_on.set()


def test_a_capture_that_a_split_held_up_between_two_ticks_gives_its_slot_back(monkeypatch):
    host, answer = bench(Machines(), 1), Answer()
    host.scheduler.want_snapshot(host.scheduler.groups[1], answer)
    with monkeypatch.context() as patch:
        patch.setattr(host.scheduler.splits, "holds", lambda _: True)
        host.settle()
    assert not answer.told
    wait(host, 0.2)
    assert answer.value is not None
