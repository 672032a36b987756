"""The interpreter's settings are a host's only while one is open."""

from __future__ import annotations

import gc
import sys
import weakref
from collections import deque
from collections.abc import Iterator

import pytest

from multiraft.host import process
from multiraft.host.process import (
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
def host_is_open() -> Iterator[None]:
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


@pytest.mark.usefixtures("host_is_open")
def test_cycles_in_the_oldest_generation_are_freed_repeatedly(monkeypatch):
    now = 0.0
    monkeypatch.setattr(process, "perf_counter", lambda: now)
    monkeypatch.setattr(process, "thread_time", lambda: 0.0)
    monkeypatch.setattr(process, "_full", process.FullCollector())
    young = Young()
    for _ in range(2):
        kept = Node()
        node = weakref.ref(kept)
        gc.collect()
        del kept
        now += MIDDLE_S
        young.look(0)
        assert node() is None


@pytest.mark.parametrize(
    ("elapsed_s", "cost_s", "growth", "due"),
    [
        (5, 0.05, 0, False),
        (60, 0.05, 0, True),
        (5, 0.05, 0.1, True),
        (9999, 1, 0.1, False),
        (60, 1, 0.3, True),
    ],
)
def test_full_collections_follow_growth_and_cost(elapsed_s, cost_s, growth, due):
    assert process.full_collection_is_due(elapsed_s, cost_s, growth) == due


class ManyGroups:
    """A host with a frozen heap, on a clock and a count of blocks that the test sets."""

    def __init__(self, patch):
        self.now, self.blocks = 0.0, 1_000_000
        patch.setattr(process, "perf_counter", lambda: self.now)
        patch.setattr(process, "thread_time", lambda: 0.0)
        patch.setattr(process, "_full", process.FullCollector())
        patch.setattr(sys, "getallocatedblocks", lambda: self.blocks)
        self.groups = [Node() for _ in range(4 * process.FREEZE_GROUPS)]
        self.young = Young(self.groups)
        self.look()

    def look(self):
        self.now += MIDDLE_S
        self.young.look(0)


@pytest.fixture
def many(monkeypatch):
    with tuned():
        yield ManyGroups(monkeypatch)
    assert gc.get_freeze_count() == 0
    gc.collect()
    gc.freeze()  # as conftest.py had it


def test_collections_skip_groups_and_their_state_but_free_closed_connections(many):
    assert len(gc.get_objects()) < len(many.groups)
    for group in many.groups:
        group.state = [[] for _ in range(20)]
    many.look()
    assert len(gc.get_objects()) < len(many.groups)
    connection = Node()
    freed = weakref.ref(connection)
    many.look()
    del connection
    many.look()
    assert freed() is None


def test_many_connections_are_frozen_only_if_they_last(many):
    large = process.UNFROZEN_OBJECTS + 1
    for size, looks, is_frozen in ((2000, 3, False), (large, 3, False), (large, 3, False), (large, 20, True)):
        connections = [Node()]
        connections[0].parts = [[] for _ in range(size)]
        freed = weakref.ref(connections[0])
        for _ in range(looks):
            many.look()
        connections.clear()
        many.look()
        assert (freed() is not None) == is_frozen


@pytest.mark.slow
def test_frozen_garbage_is_freed_when_the_heap_outgrows_the_groups(many):
    freed = weakref.ref(many.groups.pop())
    many.groups += [None] * 20_000
    many.blocks += 20_000 * process.GROUP_BLOCKS
    many.look()
    assert freed() is not None, "new groups explain the growth"
    many.blocks *= 3
    many.look()
    assert freed() is None
    freed = weakref.ref(many.groups[0])
    del many.groups[:-2000]
    many.look()
    assert freed() is None


class Slotted:
    __slots__ = ("parts",)


def cycle(payload):
    """Of objects without weak references, which are larger than one step of a search."""
    root = Slotted()
    root.parts = (*[[root] for _ in range(3000)], payload)
    return root


def search(many):
    """Let time pass until a search for frozen garbage has run."""
    sweeper = process._full.sweeper
    for _ in range(10):
        many.look()
        if sweeper.steps is not None:
            break
    assert sweeper.steps is not None
    deque(sweeper.steps, maxlen=0)
    sweeper.stop()


@pytest.fixture
def collected():
    """How many objects each full collection has visited."""
    sizes = []

    def note(phase, info):
        if phase == "start" and info["generation"] == 2:
            sizes.append(len(gc.get_objects()))

    gc.callbacks.append(note)
    yield sizes
    gc.callbacks.remove(note)


@pytest.mark.slow
def test_frozen_garbage_is_freed_without_collecting_what_is_in_use(many, collected, monkeypatch):
    monkeypatch.setattr(process, "SWEPT_BLOCKS_MAX", many.blocks)
    payloads = [Node(), Node()]
    in_use = [[] for _ in range(2 * process.UNFROZEN_OBJECTS)], cycle(payloads[1])  # only by this frame
    many.groups[0].machine = cycle(payloads[0])
    dropped, own = map(weakref.ref, payloads)
    payloads.clear()
    many.look()
    collected.clear()
    del many.groups[0]
    search(many)
    assert (dropped(), own() is None) == (None, False)
    in_use = in_use[0]
    search(many)
    assert own() is None
    assert max(collected) < len(in_use) / 2


def test_a_search_advances_between_passes_and_ends_with_the_last_host(many):
    many.look()
    many.look()
    steps = process._full.sweeper.steps = iter(range(3))
    many.look()
    assert [*steps] == []
    process._full.sweeper.steps = iter(range(3))
    process._full.thaw()
    assert process._full.sweeper.steps is None


def test_a_removed_group_is_freed_from_a_heap_too_large_to_search(many, monkeypatch, collected):
    monkeypatch.setattr(process, "SWEPT_BLOCKS_MAX", many.blocks - 1)
    group, payload, shared = Slotted(), Node(), Slotted()
    shared.parts = [[shared] for _ in range(process.UNFROZEN_OBJECTS)]
    machine, cache = cycle(payload), [[] for _ in range(frozen.OWNED_OBJECTS_MAX + 1)]
    machine.parts += (cache, [[] for _ in range(frozen.OWNED_OBJECTS_MAX)])
    group.parts = [shared, machine, [[[[group]]]]]
    freed = weakref.ref(payload)
    many.look()
    process.process_heap().removed(group, machine)
    del group, payload, machine
    collected.clear()
    for _ in range(5):
        many.look()
        assert process._full.sweeper.steps is None
    assert freed() is None
    assert max(collected, default=0) < 5000
    assert not any(each is cache or each is shared for each in gc.get_objects())


@pytest.mark.usefixtures("many")
def test_a_search_leaves_alone_a_tuple_that_is_being_filled():
    def items():
        gc.freeze()
        yield next(steps)

    steps = frozen.Search().unfreeze_garbage([])
    assert tuple(items()) == (None,)


@pytest.mark.slow
@pytest.mark.usefixtures("many")
def test_a_search_holds_no_short_lived_object():
    buffer, holder = bytearray(8), [None]
    gc.freeze()
    holder[0] = [memoryview(buffer)]
    for _ in frozen.Search().unfreeze_garbage([holder]):
        holder[0] = None
        buffer += b"x"  # a view that is still held would raise BufferError
        holder[0] = [memoryview(buffer)]
    assert len(buffer) > 100
