"""Rows that stay staged across passes: who must see them, and what a crash or a failed write leaves."""

import threading
from contextlib import suppress
from random import Random

import pytest
import trio

from multiraft.errors import StorageFailed
from multiraft.kv.types import FUNCTIONS
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.state import shared
from multiraft.ranges.state.cleaner import Cleaner
from multiraft.ranges.state.shared import BEHIND_BYTES, BEHIND_ROWS, BEHIND_TIMES_MAX, SharedState
from multiraft.testing.simulator.rows import RowDisk
from multiraft.types import Entry
from tests.ranges.hosts import add, until
from tests.ranges.machines import ask, encode_put, scan
from tests.ranges.simulated_cluster import simulated


def put(machine, key, value):
    with machine.machines.batch():
        machine.apply([Entry(machine.seen + 1, 1, encode_put(key, value))])


@pytest.mark.parametrize(
    ("value", "most"), [(b"", BEHIND_ROWS // 2), (bytes(BEHIND_BYTES // 8), 8)], ids=["rows", "bytes"]
)
def test_staged_rows_are_bounded(machines, value, most):
    machine = machines(1)
    while not machine.applied_index:
        put(machine, b"%d" % machine.seen, value)
    assert most // 2 < machine.seen <= most


@pytest.mark.parametrize(("ranges", "times"), [(2, 1), (3, 2), (7, 3), (30, BEHIND_TIMES_MAX)])
def test_more_may_stay_staged_for_many_ranges_up_to_a_limit(machines, monkeypatch, ranges, times):
    monkeypatch.setattr(shared, "BEHIND_RANGES", 3)
    written, staged_bytes = [machines(group) for group in range(1, ranges + 1)], 0
    for machine in written:
        put(machine, b"first", b"")
    while not written[0].applied_index:
        put(written[0], b"%d" % staged_bytes, bytes(BEHIND_BYTES // 8))
        staged_bytes += BEHIND_BYTES // 8
    assert staged_bytes == times * BEHIND_BYTES
    assert [each.applied_index for each in written] == [each.seen for each in written]


def test_scans_sizes_snapshots_and_a_reopened_store_have_staged_rows(machines):
    machine, copy = machines(1), machines(2)
    put(machine, b"a", b"1")
    assert scan(machine)[0] == [(b"a", b"1")]
    put(machine, b"b", bytes(1000))
    assert machine.measure()()[0] > 1000
    put(machine, b"a", b"2")
    copy.restore(machine.snapshot())
    assert ask(copy, "get", b"a") == b"2"
    put(machine, b"a", b"3")
    machines.close()
    assert ask(machines(1), "get", b"a") == b"3"


def test_staged_rows_do_not_outlive_a_restore_or_a_discard(machines):
    source, machine = machines(1), machines(2)
    for value in (b"1", b"2", b"3"):
        put(source, b"a", value)
    chunks = [*source.snapshot()]
    put(machine, b"a", b"old")
    machine.restore(chunks)
    assert (machines(2).seen, ask(machines(2), "get", b"a")) == (3, b"3")
    put(machine, b"a", b"old")
    machine.discard()
    assert (machines(2).seen, ask(machines(2), "get", b"a")) == (0, None)


def test_a_crash_keeps_what_was_synced_and_rows_match_their_applied_index():
    random, synced = Random(1), {1: 0, 2: 0}
    disk = RowDisk(random)
    for _ in range(50):
        cleaner = Cleaner(disk.rows)
        cleaner.close()
        machines = RangeMachines(lambda c=cleaner: SharedState(disk.rows, c), by_name(FUNCTIONS))
        ranges = [*map(machines, synced)]
        for machine in ranges:
            assert int(ask(machine, "get", b"a") or 0) == machine.applied_index >= synced[machine.group]
        for machine in random.choices(ranges, k=10):
            put(machine, b"a", b"%d" % (machine.seen + 1))
            if random.random() < 0.2:
                machines.write_back()
            elif random.random() < 0.2:
                machine.sync()
                synced[machine.group] = machine.seen
        disk.crash(None)


def test_a_worker_may_flush_while_the_host_reads_and_applies(machines, monkeypatch):
    def slowly(rows):
        began.set()
        applied.wait(0.05)
        write(rows)

    machine, write = machines(1), machines.state.database.write
    began, applied = threading.Event(), threading.Event()
    put(machine, b"a", b"1")
    monkeypatch.setattr(machines.state.database, "write", slowly)
    worker = threading.Thread(target=machine.sync)
    worker.start()
    began.wait()
    assert ask(machine, "get", b"a") == b"1"
    put(machine, b"b", b"2")
    applied.set()
    worker.join()
    assert scan(machine)[0] == [(b"a", b"1"), (b"b", b"2")]


def test_after_a_failed_write_no_read_goes_back_and_the_host_stops(machines, monkeypatch):
    def fail(_):
        raise StorageFailed("injected")

    machine = machines(1)
    put(machine, b"a", b"1")
    with monkeypatch.context() as patch, suppress(StorageFailed):
        patch.setattr(machines.state.database, "write", fail)
        scan(machine)
    assert (ask(machine, "get", b"a"), machine.applied_index) == (b"1", 0)
    for call in (machine.sync, machine.snapshot, lambda: scan(machine), lambda: put(machine, b"b", b"")):
        with pytest.raises(StorageFailed, match="injected"):
            call()
    assert "injected" in str(machines.state.database.damage)


@pytest.mark.slow
@simulated
async def test_acknowledged_writes_survive_power_cuts_around_compactions_splits_and_merges(fleet):
    (host,), total = await fleet.start(1, functions=[add]), 0

    async def compact():
        for group in host.node.host.groups.values():
            group.host._snapshots.due(group)
        await trio.sleep(0.2)

    for step in (compact, lambda: host.node.split(b"m"), compact, lambda: host.node.merge(b"m"), compact):
        for number in range(20):
            total += 1
            assert await host.server.call(add, b"z", 1) == total
            if number == 10:
                await step()
        host.stop(power_lost=True)
        await trio.sleep(1)
        host.restart()
        await until(lambda: host.ready)
    assert await host.server.call(add, b"z", 1) == total + 1
    assert host._machines.state._staged
    await trio.sleep(5)
    assert not host._machines.state._staged, "an idle host writes back too"


def test_cached_rows_follow_writes_of_any_size_and_are_bounded(machines, monkeypatch):
    monkeypatch.setattr(shared, "HEADS_MAX", 3)
    machine, random, values = machines(1), Random(1), {}
    for _ in range(300):
        key = random.choice([b"a", b"b", b"c", b"d", b"e"])
        assert ask(machine, "get", key) == values.get(key)
        values[key] = random.randbytes(random.choice([1, 2, shared.HEAD_BYTES_MAX]))
        put(machine, key, values[key])
        machines.write_back()
        assert sum(map(len, machines.state._heads.values())) < 3 * 12
