"""The interpreter's settings are a host's only while one is open."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Iterator

import pytest
import trio

from multiraft import open_host
from multiraft.engine.host import process
from multiraft.engine.host.process import (
    GC_THRESHOLDS,
    MIDDLE_S,
    SWITCH_INTERVAL_S,
    YOUNG_OBJECTS,
    YOUNG_RUNS,
    YOUNG_S,
    Young,
    tuned,
)
from multiraft.runtime import frozen
from tests.host.helpers import config
from tests.scheduler.work_cluster import Tally


def settings() -> tuple[float, tuple[int, int, int]]:
    return sys.getswitchinterval(), gc.get_threshold()


def test_settings_hold_until_the_last_host_closes() -> None:
    before = settings()
    with tuned():
        with tuned():
            assert settings() == (SWITCH_INTERVAL_S, GC_THRESHOLDS)
        assert settings() == (SWITCH_INTERVAL_S, GC_THRESHOLDS)
    assert settings() == before


def test_what_the_program_chose_stays_when_it_goes_further() -> None:
    before = settings()
    try:
        sys.setswitchinterval(SWITCH_INTERVAL_S / 5)
        gc.set_threshold(0)
        chosen = settings()
        with tuned():
            assert settings() == chosen
        assert settings() == chosen
    finally:
        sys.setswitchinterval(before[0])
        gc.set_threshold(*before[1])


class Node:
    """Holds itself: only the collector frees it."""

    def __init__(self) -> None:
        self.own = self


@pytest.fixture
def host_is_open(monkeypatch) -> Iterator[None]:
    """Only young objects are collected."""
    monkeypatch.setattr(process, "_old", process.OldObjects())
    monkeypatch.setattr(process, "full_collection_is_due", lambda *_: False)
    gc.collect()
    with tuned():
        yield


@pytest.mark.usefixtures("host_is_open")
def test_young_garbage_goes_once_many_objects_were_made() -> None:
    young, node = Young(), weakref.ref(Node())
    young.look(0)
    assert node() is not None, "too early"
    held: list[list[object]] = [[] for _ in range(YOUNG_OBJECTS)]
    young.look(0)
    assert node() is None
    assert young.looks == 1
    assert young.max_s > 0
    del held


@pytest.mark.usefixtures("host_is_open")
def test_young_garbage_goes_once_many_runs_were_written_though_as_many_objects_were_freed() -> None:
    young, node = Young(), weakref.ref(Node())
    young.look(YOUNG_RUNS - 1)
    assert node() is not None, "too early"
    young.look(YOUNG_RUNS)
    assert node() is None
    young.look(YOUNG_RUNS + 1)
    assert young.looks == 1


@pytest.mark.usefixtures("host_is_open")
def test_garbage_that_was_in_use_at_one_look_goes_at_the_next() -> None:
    young, kept = Young(), Node()
    node = weakref.ref(kept)
    young.look(YOUNG_RUNS)
    del kept
    young.look(2 * YOUNG_RUNS)
    assert node() is None


@pytest.mark.usefixtures("host_is_open")
def test_a_host_with_little_to_do_looks_every_second(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the young objects become ever more, and so does the time that one look takes."""
    now = 0.0
    monkeypatch.setattr(process, "perf_counter", lambda: now)
    young, kept = Young(), Node()
    dropped, survivor = weakref.ref(Node()), weakref.ref(kept)
    now = YOUNG_S
    young.look(0)
    assert dropped() is None
    del kept
    now = 2 * YOUNG_S
    young.look(0)
    assert survivor() is not None, "each look at survivors makes those old that are in use just then"
    now = MIDDLE_S
    young.look(0)
    assert survivor() is None


@pytest.mark.usefixtures("host_is_open")
def test_nothing_is_collected_where_the_program_switched_that_off() -> None:
    young, node = Young(), weakref.ref(Node())
    gc.disable()
    try:
        young.look(YOUNG_RUNS)
    finally:
        gc.enable()
    assert node() is not None
    assert young.looks == 0


@pytest.mark.parametrize(
    ("elapsed_s", "cost_s", "growth", "due"),
    [
        (30, 0.05, 0.2, False),
        (60, 0.05, 0, True),
        (5, 0.05, 1, True),
        (9999, 1, 0.1, False),
        (86_400, 1, 0, True),
        (86_400, 3, 0, False),
        (60, 1, 1, True),
    ],
)
def test_full_collections_follow_growth_and_cost(elapsed_s, cost_s, growth, due):
    assert process.full_collection_is_due(elapsed_s, cost_s, growth, process.FACTOR_FIRST) == due


class OpenHost:
    """On a clock that the test sets, as it does the size of the heap."""

    def __init__(self, patch):
        self.now, self.blocks, self.resident, self.full_at = 0.0, 400_000, 100 << 20, []
        patch.setattr(process, "perf_counter", lambda: self.now)
        patch.setattr(process, "thread_time", lambda: len(self.full_at) * self.blocks * process.BLOCK_S)
        patch.setattr(process, "_heap_size", lambda: (self.blocks, self.resident))
        self.groups = [Node() for _ in range(48)]
        self.young = Young(self.groups)
        self.after_full = lambda: None

    def note(self, phase, info):
        if phase == "stop" and info["generation"] == 2 and not process._old.is_frozen:
            self.full_at.append(self.now)
            self.after_full()

    def run(self, seconds=MIDDLE_S):
        for _ in range(int(seconds / MIDDLE_S)):
            self.now += MIDDLE_S
            self.young.look(0)


@pytest.fixture
def host(monkeypatch):
    gc.unfreeze()
    monkeypatch.setattr(process, "_old", process.OldObjects())
    with tuned():
        gc.callbacks.append((host := OpenHost(monkeypatch)).note)
        yield host
        gc.callbacks.remove(host.note)
    assert gc.get_freeze_count() == 0
    gc.freeze()  # as conftest.py had it


def test_collections_skip_groups_and_their_state_but_free_closed_connections(host):
    host.run()
    for group in host.groups:
        group.state = [[] for _ in range(1000)]
    host.run()
    assert len(gc.get_objects()) < 1000
    freed = weakref.ref(connection := Node())
    host.run()
    del connection
    host.run()
    assert (freed(), host.full_at) == (None, [])


@pytest.mark.slow
def test_full_collections_become_rare_until_one_finds_garbage(host):
    freed = weakref.ref(cycle := Node())
    host.run()
    del cycle
    host.run(60)
    assert freed() is None
    host.run(300)
    assert len(host.full_at) == 3
    host.blocks *= 3
    host.after_full = lambda: setattr(host, "blocks", 400_000)
    host.run(16)
    assert len(host.full_at) >= 5


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["blocks", "resident", "groups", "now"])
def test_a_large_heap_is_collected_only_on_a_sign_of_garbage_or_after_hours(host, sign):
    host.blocks *= 10
    freed = weakref.ref(cycle := Node())
    host.run()
    del cycle
    host.groups += [None] * 50_000
    host.blocks += 50_000 * process.GROUP_BLOCKS
    host.resident += 50_000 * process.GROUP_BYTES
    host.run(1200)
    assert not host.full_at
    if sign == "now":
        host.now += 86_400
    else:
        setattr(host, sign, host.groups.clear() if sign == "groups" else 3 * getattr(host, sign))
    host.run()
    assert freed() is None


@pytest.mark.slow
def test_the_program_can_unfreeze_and_collect_old_cycles(host):
    freed = weakref.ref(cycle := Node())
    host.run()
    del cycle
    gc.unfreeze()
    gc.collect()
    assert freed() is None
    host.run()
    assert len(gc.get_objects()) < 1000


@pytest.mark.parametrize("after_s", [0, MIDDLE_S])
def test_what_the_program_freezes_stays_so_and_its_other_cycles_are_freed(host, after_s):
    host.run(after_s)
    kept = weakref.ref(Node())
    gc.freeze()
    gc.collect()
    freed = weakref.ref(cycle := Node())
    host.run()
    del cycle
    host.run(60)
    process._old.close()
    gc.collect()
    assert (freed(), kept() is None) == (None, False)
    gc.unfreeze()


@pytest.mark.slow
def test_short_lived_hosts_are_freed(host):
    freed = weakref.ref(host.groups[0])
    for _ in range(5):
        host.run()
        host.young.close()
        process._old.close()
        process._old.open()
        host.groups = [Node()]
        host.young = Young(host.groups)
    assert freed() is None


@pytest.mark.slow
def test_growing_buffers_bring_a_full_collection_forward(host):
    host.run()
    host.resident *= 3
    host.run()
    assert host.full_at


@pytest.mark.parametrize("threshold", [1234, 50_000])
def test_thresholds_that_the_program_sets_meanwhile_stay(threshold):
    before = gc.get_threshold()
    with tuned():
        gc.set_threshold(threshold)
    chosen = gc.get_threshold()[0]
    gc.set_threshold(*before)
    assert chosen == threshold


async def test_a_host_runs_no_code_inside_collections(tmp_path):
    """A signal's handler would run there too, and Python would ignore its `KeyboardInterrupt`."""
    before = [*gc.callbacks]
    async with open_host(config(tmp_path), lambda _: Tally()):
        assert gc.callbacks == before


class Slotted:
    __slots__ = ("parts",)


async def test_an_idle_log_keeps_no_removed_group_alive(tmp_path):
    async with open_host(config(tmp_path), lambda _: Tally()) as opened:
        await opened.create_group(1)
        await opened.group(1).read_barrier()
        freed = weakref.ref(opened.group(1).machine)
        await opened.remove_group(1)
        with trio.fail_after(20):
            while freed() is not None:
                await trio.sleep(0.3)
                gc.unfreeze()
                gc.collect()


def test_a_removed_group_is_freed_without_a_full_collection(host):
    group, payload, shared, machine = Slotted(), Node(), Slotted(), Slotted()
    shared.parts = [[shared] for _ in range(process.UNFROZEN_OBJECTS)]
    cache = [[] for _ in range(frozen.OWNED_OBJECTS_MAX + 1)]
    machine.parts = (*map(list, [(machine,)] * 3000), payload, cache)
    group.parts = [shared, machine, [[[[group]]]]]
    freed = weakref.ref(payload)
    host.run()
    process.process_heap().removed(group, machine)
    del group, payload, machine
    host.run()
    assert (freed(), host.full_at) == (None, [])
    assert not any(each is cache or each is shared for each in gc.get_objects())


def test_freeing_a_removed_group_does_not_search_its_host(host):
    group, shared = Slotted(), Slotted()
    group.parts = [shared]
    host.run()
    process.process_heap().removed(group, shared=shared)
    host.run()
    assert [each for each in gc.get_objects() if each is group or each is shared] == [group]
