"""Two settings of the interpreter that a host changes while it is open, and puts back after.

They belong to the whole process, not to a host, so hosts that share one count themselves.

*The switch interval.* A thread that comes back from a system call waits for Python's global
lock until whoever holds it lets go, by default after 5 ms. The log's writer comes back from an
fdatasync of 0.2 ms that way, several times for a batch.

*The collector of cyclic garbage.* A host holds millions of small objects for long (groups, and
what machines hold) and makes few cycles. With the default thresholds it looks through all of
them about once a second under load, which halved the throughput of a thousand groups; looking
through young ones alone took a quarter of its time, as a thousand of them are made for a few
writes, most of which are freed without any help a moment later. One that is looked at costs nearly
a microsecond, since all it refers to is cold. So that is rare, and between passes: see `Young`.
That keeps Python from starting a full collection, so `OldObjects` schedules those.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections import deque
from collections.abc import Iterator, Sized
from contextlib import contextmanager, suppress
from time import perf_counter, thread_time
from typing import Final

from multiraft.engine.environment import Heap
from multiraft.runtime.frozen import count_unfrozen, tracking, unfreeze_owned
from multiraft.runtime.system import resident_bytes

SWITCH_INTERVAL_S: Final = 0.0005
GC_THRESHOLDS: Final = (50_021, 10, 20)
"""Where Python collects by itself, if a pass or the program makes so many objects before `Young` looks.

The odd number tells this setting from one that the program makes."""

YOUNG_OBJECTS: Final = 20_000
"""Objects made and not freed after which the young ones are looked through."""

YOUNG_RUNS: Final = 20_000
"""Runs of entries, likewise. Python counts what was made less what was freed, of whatever age, so a host
whose state machines drop as many objects as they take in would look never, and then at all of them."""

YOUNG_S: Final = 1.0
"""And in any case after so long. A host that is not busy replaces what it holds, little by little, and
nothing counts that: a look after a minute would stop it for 50 ms."""

MIDDLE_S: Final = 4.0
"""The same for objects that have survived a look."""

UNFROZEN_OBJECTS: Final = 10_000
"""Survivors of a collection above this number are frozen. Visiting so many takes a few milliseconds."""
FREEZE_GROUPS: Final = 200
"""So many new groups are frozen without a collection."""
OWN_FROZEN_OBJECTS: Final = 1000
"""With more frozen objects, the program has called `gc.freeze`. Python 3.12 starts with a few hundred."""

FACTOR_MIN, FACTOR_FIRST, FACTOR_MAX = 100, 800, 6400
"""The interval between full collections of a heap that has not grown, as a multiple of their cost."""
GROWTH: Final = 0.25
"""More growth shortens the interval."""
FRUITFUL_PART: Final = 0.05
"""After a full collection that frees less of the heap, the interval doubles."""
LONG_PAUSE_S: Final = 0.3
"""A longer collection delays heartbeats, so without growth it waits for hours: more, the longer it is."""
BLOCK_S: Final = 1.5e-7
"""The cost of a full collection for each memory block, until it is measured."""
GROUP_BLOCKS: Final = 60
"""About how many memory blocks a group has."""
GROUP_BYTES: Final = 5000
"""About what they take. Without this, new groups would look like garbage that calls for a full collection."""
STEP_S, STEP_PAUSE_S = 0.003, 0.03
"""Removed groups are freed in steps of the first length, with pauses of the second."""

_open = 0
_before: tuple[float, tuple[int, int, int]] = (0.0, (0, 0, 0))


@contextmanager
def tuned() -> Iterator[None]:
    """Hold the settings of this module while the block runs.

    A shorter switch interval, or collection switched off, that the program chose itself stays.
    """
    global _open, _before
    if _open == 0:
        _before = (sys.getswitchinterval(), gc.get_threshold())
        if _before[0] > SWITCH_INTERVAL_S:
            sys.setswitchinterval(SWITCH_INTERVAL_S)
        if _before[1][0]:
            gc.set_threshold(*map(max, _before[1], GC_THRESHOLDS))
    _open += 1
    try:
        if _open == 1:
            _old.open()
        yield
    finally:
        _open -= 1
        if _open == 0:
            if _before[0] > SWITCH_INTERVAL_S:
                sys.setswitchinterval(_before[0])
            # Unless the program has set its own since. Some versions of Python ignore the third.
            if gc.get_threshold()[:2] == (*map(max, _before[1][:2], GC_THRESHOLDS),):
                gc.set_threshold(*_before[1])
            _old.close()


def full_collection_is_due(elapsed_s: float, cost_s: float, growth: float, factor: float) -> bool:
    """Decide from the time and the heap's relative growth since the last one, and from what it will cost."""
    if cost_s > LONG_PAUSE_S and growth < GROWTH:
        factor = FACTOR_MAX * cost_s / LONG_PAUSE_S
    return elapsed_s * max(1.0, growth / GROWTH) ** 2 >= factor * cost_s


class OldObjects(Heap):
    """Freezes what is long-lived, so that routine collections take the same time in any heap.

    A full collection includes the frozen objects. Python cannot tell whose they are, so in a program that has
    frozen some itself, only removed groups are ever unfrozen, and nothing more is frozen.

    The program's own `gc.collect()` skips frozen objects. A function in `gc.callbacks` cannot help with that:
    signal handlers would often run inside it, and Python ignores what it raises, even `KeyboardInterrupt`.

    Attributes:
        leaving: The objects of removed groups, with the time from which the removal has let go of them,
            and the identity of their host.
    """

    def __init__(self) -> None:
        self.leaving: deque[tuple[float, tuple[object, ...], int]] = deque()
        self.is_frozen = self._may_freeze = False
        self._groups = self._unfrozen_groups = self._lost_groups = 0
        self._blocks = self._resident = 0
        """The heap's size after the last full collection. New groups add to it."""
        self._collected_at = self._step_at = self._block_s = 0.0
        self._factor = FACTOR_MIN
        self._mark: list[object] = []
        """Made after the last freeze here, so only the program can have frozen it."""
        self._lock = threading.RLock()
        """A host in another thread must not take this one's freeze for the program's."""

    def open(self) -> None:
        """The schedule goes on from the last host, whose objects may be garbage now."""
        self._may_freeze = True
        if not self._blocks and self._is_in_charge():
            self._block_s, self._factor = BLOCK_S, FACTOR_FIRST
        elif self._blocks and _collects():
            self.collect_all_if_due()  # now the pause delays no election

    def forked(self) -> None:
        """In the child, no thread would release the lock."""
        self._lock = threading.RLock()

    def close(self) -> None:
        self._thaw()
        self._may_freeze, self._mark = False, []
        self.leaving.clear()

    def _is_in_charge(self) -> bool:
        """False once the program has called `gc.freeze`."""
        if self.is_frozen:
            # Counting would visit all frozen objects. This visits only the others.
            self._may_freeze = self.is_frozen = bool(gc.get_referrers(self._mark[0]))
        elif self._may_freeze:
            self._may_freeze = gc.get_freeze_count() <= OWN_FROZEN_OBJECTS
        return self._may_freeze

    def _thaw(self) -> None:
        with self._lock:
            if self.is_frozen and self._is_in_charge():
                self.is_frozen = False
                self.leaving.clear()
                gc.unfreeze()

    def _freeze(self) -> None:
        with self._lock:
            self._unfrozen_groups = 0
            if self._is_in_charge():
                gc.freeze()
                self._mark, self.is_frozen = [object()], True

    def count_groups(self, change: int) -> None:
        self._groups += change
        if change < 0:
            self._lost_groups -= change
            self._factor = min(self._factor, FACTOR_FIRST)
        elif change and self._blocks:
            self._unfrozen_groups += change
            self._blocks += GROUP_BLOCKS * change
            self._resident += GROUP_BYTES * change

    def collect_young(self, *, with_survivors: bool) -> None:
        if not self._blocks or self._unfrozen_groups >= FREEZE_GROUPS:  # groups are not garbage
            self._freeze()
            if not self._blocks:
                self._measure()
        if not (with_survivors and self.is_frozen):
            gc.collect(int(with_survivors))
            if not self.is_frozen:
                self._freeze()
            return
        gc.collect()
        if count_unfrozen() > UNFROZEN_OBJECTS:
            self._freeze()

    def collect_all_if_due(self) -> None:
        blocks, resident = _heap_size()
        self._blocks = min(self._blocks, blocks) or blocks
        growth = blocks / self._blocks - 1 + self._lost_groups / (self._groups + self._lost_groups + 1)
        if resident > 2 * self._resident:  # a few dead objects can hold large buffers
            growth = max(growth, resident / self._resident - 1)
        elapsed_s = perf_counter() - self._collected_at
        if not full_collection_is_due(elapsed_s, self._block_s * blocks, growth, self._factor):
            return
        started = thread_time()
        self._thaw()
        gc.collect()
        self._freeze()
        self._block_s = (thread_time() - started) / blocks
        self._measure()
        is_fruitful = min(self._blocks / blocks, self._resident / resident) < 1 - FRUITFUL_PART
        self._factor = FACTOR_MIN if is_fruitful else min(2 * self._factor, FACTOR_MAX)

    def _measure(self) -> None:
        self._blocks, self._resident = _heap_size()
        self._collected_at, self._lost_groups = perf_counter(), 0

    def removed(self, *objects: object, shared: object = None) -> None:
        """Frozen, they would keep its state in memory until the next full collection."""
        if self._mark and tracking():
            self.leaving.append((perf_counter() + YOUNG_S, objects, id(shared)))

    def free_removed(self, now: float) -> None:
        if now < self._step_at:
            return
        self._step_at = now + STEP_PAUSE_S
        with suppress(IndexError):  # hosts can have different threads
            while self.leaving[0][0] <= now and perf_counter() < now + STEP_S:
                self._unfreeze_next()
                if _collects():
                    gc.collect(0)

    def _unfreeze_next(self) -> None:
        _, objects, shared = self.leaving.popleft()
        for owner in {id(each): each for each in objects}.values():
            unfreeze_owned(owner, shared)


def _heap_size() -> tuple[int, int]:
    """In blocks and in bytes. Allocators other than pymalloc do not count blocks."""
    resident = resident_bytes()
    return sys.getallocatedblocks() or resident >> 8, resident


def _collects() -> bool:
    return gc.isenabled() and gc.get_threshold()[0] > 0


_old = OldObjects()
"""Shared by all hosts of the process, like the heap."""
os.register_at_fork(after_in_child=_old.forked)


def process_heap() -> Heap:
    return _old


class Young:
    """Collects cyclic garbage among young objects, when that is due. Called between passes; takes as long as
    one.

    Now and then this includes objects that survived earlier looks: on a busy host every other time. Objects
    that survive that count as old. Does nothing if the program has switched collection off.
    """

    __slots__ = (
        "_counted",
        "_full_at",
        "_groups",
        "_middle",
        "_middle_at",
        "_runs",
        "_young_at",
        "looks",
        "max_s",
    )

    def __init__(self, groups: Sized = ()) -> None:
        self._groups, self._counted = groups, 0
        self._runs = 0
        self._middle = False
        self._young_at = perf_counter() + YOUNG_S
        self._middle_at, self._full_at = perf_counter() + MIDDLE_S, 0.0
        self.looks = 0
        self.max_s = 0.0
        """The longest look."""

    def close(self) -> None:
        _old.count_groups(-self._counted)
        self._groups, self._counted = (), 0

    def look(self, runs: int) -> None:
        """`runs`: how many were written so far."""
        started = perf_counter()
        if _old.leaving:
            _old.free_removed(started)
            self.max_s = max(self.max_s, perf_counter() - started)
        is_full = gc.get_count()[0] >= YOUNG_OBJECTS or runs - self._runs >= YOUNG_RUNS
        if not is_full and started < self._young_at:
            return
        self._runs, self._young_at = runs, started + YOUNG_S
        if _collects():
            middle = (is_full and self._middle) or started >= self._middle_at
            _old.count_groups(len(self._groups) - self._counted)
            self._counted = len(self._groups)
            _old.collect_young(with_survivors=middle)
            if started >= self._full_at:
                self._full_at = started + YOUNG_S
                _old.collect_all_if_due()
            self._middle = not middle
            if middle:
                self._middle_at = started + MIDDLE_S
            self.looks += 1
            self.max_s = max(self.max_s, perf_counter() - started)
