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
That keeps Python from ever starting a full collection, so `FullCollector` schedules those. With many groups
it freezes what has survived one, so that the next pause does not depend on their number. Garbage among
the frozen objects is found in short steps, by `Sweeper`.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections import deque
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from time import perf_counter, thread_time
from typing import Final

from multiraft.environment import Heap
from multiraft.runtime.frozen import Search, count_unfrozen, tracking, unfreeze_owned

SWITCH_INTERVAL_S: Final = 0.0005
GC_THRESHOLDS: Final = (50_000, 10, 20)
"""Where Python collects by itself, if a pass or the program makes so many objects before `Young` looks."""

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

FULL_COST_FACTOR: Final = 4.0
"""The interval between full collections is this factor times their cost, divided by the heap's growth.
A heap that has grown by 4% spends 1% of its time on them."""
FULL_GROWTH_MIN: Final = 0.005
"""Assumed for a heap that has not grown: a few dead objects can hold large buffers."""
LONG_PAUSE_S: Final = 0.2
LONG_PAUSE_GROWTH: Final = 0.25
"""A collection longer than `LONG_PAUSE_S` delays heartbeats. It waits for this growth, as CPython's do."""

FREEZE_GROUPS: Final = 1000
"""A process with fewer groups freezes nothing."""
UNFROZEN_OBJECTS: Final = 30_000
"""Survivors of a collection above this number are frozen. Visiting so many takes about 20 ms."""
CHURN_OBJECTS: Final = 1000
CHURN_S: Final = 60.0
CHURN_FACTOR: Final = 2
"""So much garbage means that connections come and go. They should not be frozen, so for `CHURN_S` this
multiple of `UNFROZEN_OBJECTS` stays unfrozen."""
GROUP_BLOCKS: Final = 60
"""About how many memory blocks a group has."""
THAW_FACTOR: Final = 2.0
"""All frozen objects are collected at once when the heap has outgrown its groups by this."""

SWEEP_S_MIN: Final = 10.0
SWEEP_FACTOR_MIN, SWEEP_FACTOR_MAX = 50, 400
"""The interval between searches for frozen garbage, as a multiple of their cost. It doubles while they find
nothing, and is short again once groups have left or more objects were frozen."""
STEP_SHARE: Final = 0.1
STEP_S_MIN, STEP_S_MAX = 0.002, 0.005
"""Freeing frozen garbage gets this share of the time, in steps of this length."""
SWEPT_BLOCKS_MAX: Final = 600_000
"""One step of a search lists all objects, so a larger heap is not searched."""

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
        yield
    finally:
        _open -= 1
        if _open == 0:
            if _before[0] > SWITCH_INTERVAL_S:
                sys.setswitchinterval(_before[0])
            gc.set_threshold(*_before[1])
            _full.thaw()


def full_collection_is_due(elapsed_s: float, cost_s: float, growth: float) -> bool:
    """Decide from the time and the heap's relative growth since the last collection, and what that cost."""
    if cost_s > LONG_PAUSE_S and growth < LONG_PAUSE_GROWTH:
        return False
    return elapsed_s * max(growth, FULL_GROWTH_MIN) >= FULL_COST_FACTOR * cost_s


class Sweeper:
    """Frees frozen garbage: removed groups one by one, and any other by a search.

    Attributes:
        steps: Of the search that is running. What it unfreezes must not be frozen again before its end.
        removed: The objects of groups that have left, with the time.
    """

    def __init__(self) -> None:
        self.steps: Iterator[None] | None = None
        self.removed: deque[tuple[float, tuple[object, ...]]] = deque()
        self._ended_at = self._stepped_at = perf_counter()
        self._cost_s, self._factor = 0.0, SWEEP_FACTOR_MIN
        self._stepping = threading.RLock()
        """Hosts can have different threads."""

    def expect_garbage(self) -> None:
        self._factor = SWEEP_FACTOR_MIN

    def start_if_due(self, groups: object, blocks: int) -> None:
        now = perf_counter()
        is_due = now - self._ended_at >= max(SWEEP_S_MIN, self._factor * self._cost_s)
        if is_due and self.steps is None and blocks <= SWEPT_BLOCKS_MAX and tracking():
            self.steps = self._search([sys.modules, groups])
            self._cost_s, self._stepped_at = 0.0, now
            self._factor = min(2 * self._factor, SWEEP_FACTOR_MAX)

    def _search(self, roots: list[object]) -> Iterator[None]:
        if (yield from Search().unfreeze_garbage(roots)):
            yield
            gc.collect()
            self.expect_garbage()

    def step(self, now: float) -> None:
        allowed_s = min(STEP_SHARE * (now - self._stepped_at), STEP_S_MAX)
        if allowed_s < STEP_S_MIN or not self._stepping.acquire(blocking=False):
            return
        try:
            began, end = thread_time(), now + allowed_s
            if self.steps is None:  # a search would hold them
                self._free_removed(now, end)
            else:
                if not any(perf_counter() >= end for _ in self.steps):
                    self.steps, self._ended_at = None, perf_counter()
                self._cost_s += thread_time() - began
            self._stepped_at = perf_counter()
        finally:
            self._stepping.release()

    def _free_removed(self, now: float, end: float) -> None:
        """After `YOUNG_S`, when the removal itself has let go of them."""
        while self.removed and now >= self.removed[0][0] + YOUNG_S and perf_counter() < end:
            self._unfreeze_next()
            gc.collect(0)

    def _unfreeze_next(self) -> None:
        for owner in {id(each): each for each in self.removed.popleft()[1]}.values():
            unfreeze_owned(owner)

    def stop(self) -> None:
        with self._stepping:  # a step that is running may freeze
            self.steps, self._ended_at = None, perf_counter()
            self.removed.clear()


class FullCollector(Heap):
    """Frees cycles that reached the oldest generation: closed connections, and the application's own."""

    def __init__(self) -> None:
        self._collected_at = perf_counter()
        self._cost_s = 0.0
        self._blocks = 0
        self._churn_until = 0.0
        self.groups = 0
        """Of all hosts."""
        self._frozen_groups = 0
        """The most groups at any freeze since the last thaw. 0: nothing is frozen."""
        self._other_blocks = 0
        """Blocks beside those of groups, at the first freeze since the last thaw."""
        self.sweeper = Sweeper()

    def thaw(self) -> None:
        if self._frozen_groups:
            self.sweeper.stop()
            self._frozen_groups = 0
            gc.unfreeze()

    def _freeze(self) -> None:
        self._blocks = sys.getallocatedblocks()
        if not self._blocks:
            return  # nothing would tell when to thaw
        if not self._frozen_groups:
            self._other_blocks = max(0, self._blocks - GROUP_BLOCKS * self.groups)
        self._frozen_groups, self._cost_s = max(self._frozen_groups, self.groups), 0.0
        gc.freeze()
        self.sweeper.expect_garbage()

    def freeze_new_groups(self) -> None:
        """They are not garbage, so this needs no collection."""
        if self.groups >= self._frozen_groups + FREEZE_GROUPS:
            self._freeze()

    def removed(self, *objects: object) -> None:
        """Frozen, they would keep its state in memory."""
        if self._frozen_groups and tracking():
            self.sweeper.removed.append((perf_counter(), objects))
            self.sweeper.expect_garbage()

    def collect_if_due(self, groups: object) -> None:
        if self.sweeper.steps is not None:
            return
        blocks = sys.getallocatedblocks()
        if self._frozen_groups:
            self.sweeper.start_if_due(groups, blocks)
        self._blocks = min(self._blocks, blocks)
        # Allocators other than pymalloc do not count blocks.
        growth = blocks / self._blocks - 1 if self._blocks else LONG_PAUSE_GROWTH
        is_due = full_collection_is_due(perf_counter() - self._collected_at, self._cost_s, growth)
        if self._frozen_groups:
            expected = self._other_blocks + GROUP_BLOCKS * self.groups
            if blocks > THAW_FACTOR * expected or THAW_FACTOR * self.groups < self._frozen_groups:
                self.thaw()
            is_due |= not self._frozen_groups or blocks - self._blocks > UNFROZEN_OBJECTS
        if not is_due:
            return
        started = thread_time()
        garbage = gc.collect()
        self._cost_s = thread_time() - started
        self._collected_at, self._blocks = perf_counter(), sys.getallocatedblocks()
        if garbage > CHURN_OBJECTS and self._frozen_groups:
            self._churn_until = self._collected_at + CHURN_S
        limit = UNFROZEN_OBJECTS * (CHURN_FACTOR if self._collected_at < self._churn_until else 1)
        if self.groups >= FREEZE_GROUPS and (not self._frozen_groups or count_unfrozen() > limit):
            self._freeze()


_full = FullCollector()
"""Shared by all hosts of the process, like the heap."""


def process_heap() -> Heap:
    return _full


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
        self._middle_at = self._full_at = perf_counter() + MIDDLE_S
        self.looks = 0
        self.max_s = 0.0
        """The longest look."""

    def close(self) -> None:
        _full.groups -= self._counted
        self._groups, self._counted = (), 0

    def look(self, runs: int) -> None:
        """`runs`: how many were written so far."""
        started = perf_counter()
        if (sweeper := _full.sweeper).steps is not None or sweeper.removed:
            if gc.isenabled():
                sweeper.step(started)
            else:
                sweeper.stop()
            self.max_s = max(self.max_s, perf_counter() - started)
        is_full = gc.get_count()[0] >= YOUNG_OBJECTS or runs - self._runs >= YOUNG_RUNS
        if not is_full and started < self._young_at:
            return
        self._runs, self._young_at = runs, started + YOUNG_S
        if gc.isenabled() and gc.get_threshold()[0]:
            middle = (is_full and self._middle) or started >= self._middle_at
            _full.groups += len(self._groups) - self._counted
            self._counted = len(self._groups)
            _full.freeze_new_groups()
            gc.collect(int(middle))
            if started >= self._full_at:
                self._full_at = started + YOUNG_S
                _full.collect_if_due(self._groups)
            self._middle = not middle
            if middle:
                self._middle_at = started + MIDDLE_S
            self.looks += 1
            self.max_s = max(self.max_s, perf_counter() - started)
