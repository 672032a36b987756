"""Finds garbage among the objects that `gc.freeze` has hidden from the collector, in short steps.

Python can only unfreeze all objects, and the collection that follows takes as long as the heap is large. A
search unfreezes just those that nothing seems to reach. The program runs between its steps, so it can be
wrong both ways. That is harmless: the collector still decides what is freed, and a later search finds the
rest.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Generator, Iterator
from functools import cache, partial
from typing import Any, Final

from multiraft import native

STEP_OBJECTS: Final = 500
OWN_REFERENCES: Final = 2
"""To an object while `sys.getrefcount` is mapped over a list: the list's and the call's."""


class _Marks:
    """A set of objects that keeps none of them alive. It takes one byte for each 32 bytes of the heap."""

    def __init__(self) -> None:
        self._pages = defaultdict[int, bytearray](partial(bytearray, 1 << 13))

    def lacks(self, found: object) -> bool:
        at = id(found) >> 5
        return not self._pages[at >> 13][at & 0x1FFF]

    def add_new(self, objects: Iterator[object], new: list[object]) -> None:
        """Add objects, and append those that were missing to `new`."""
        pages = self._pages
        for each in objects:
            at = id(each) >> 5
            page = pages[at >> 13]
            if not page[at & 0x1FFF]:
                page[at & 0x1FFF] = 1
                new.append(each)


def _drain(objects: list[object]) -> Iterator[list[object]]:
    while objects:
        some = objects[-STEP_OBJECTS:]
        del objects[-STEP_OBJECTS:]
        yield some


def _referents(objects: list[object]) -> Iterator[Iterator[object]]:
    """In parts, because one container can have millions."""
    return (filter(gc.is_tracked, some) for some in _drain(gc.get_referents(*objects)))


class Search:
    """One search. Its steps hold references to objects until they have ended or are dropped."""

    def __init__(self) -> None:
        self._reached = _Marks()

    def mark(self, roots: list[object]) -> Iterator[None]:
        """Note what is reachable from `roots`. The more that is, the less memory the second part takes."""
        todo: list[object] = []
        for some in _drain(roots):
            self._reached.add_new(iter(some), todo)
            yield
        for some in _drain(todo):
            for referents in _referents(some):
                self._reached.add_new(referents, todo)
                yield

    def unfreeze_rest(self) -> Generator[None, None, int]:
        """Unfreeze what was not marked and is not in use, and return the number."""
        suspects: list[object] = []
        inner = Counter[int]()
        yield from self._gather(suspects, inner)
        # As in the collector: an object with more references than the suspects hold is in use. The local
        # variables of running functions, for one, cannot be followed from any root.
        in_use: list[object] = []
        for at in range(0, len(suspects), STEP_OBJECTS):
            counts = [*map(sys.getrefcount, suspects[at : at + STEP_OBJECTS])]
            for place, count in enumerate(counts, at):
                if count - OWN_REFERENCES - 1 > inner[id(suspects[place])]:  # 1 for the slice
                    in_use.append(suspects[place])
            yield
        yield from self.mark(in_use)
        count = 0
        for some in _drain(suspects):
            garbage = [*filter(self._reached.lacks, some)]
            _unfreeze(garbage)
            count += len(garbage)
            yield
        return count

    def _gather(self, suspects: list[object], inner: Counter[int]) -> Iterator[None]:
        """List the objects that are not marked, and count their references to each other."""
        unfrozen = gc.get_objects()
        gc.unfreeze()
        old = gc.get_objects(2)
        gc.freeze()  # with these lists, which young collections would otherwise walk
        # A tuple that another thread is still filling cannot be resized while it has a second reference.
        # Finished ones are found through the objects that hold them.
        native.replace_tuples(unfrozen)
        native.replace_tuples(old)
        for some in _drain(unfrozen):
            yield
            some.extend([each for each in gc.get_referents(*some) if type(each) is tuple])
            _unfreeze([*filter(gc.is_tracked, some)])
        seen, todo = _Marks(), list[object]()
        for some in _drain(old):
            yield
            seen.add_new(filter(self._reached.lacks, filter(gc.is_tracked, some)), todo)
        for some in _drain(todo):
            suspects += some
            for referents in _referents(some):
                unmarked = [*filter(self._reached.lacks, referents)]
                inner.update(map(id, unmarked))
                seen.add_new(iter(unmarked), todo)
                yield


@cache
def tracking() -> Any:
    """Two functions of Python's C API. None if they cannot be called, and then no search is possible."""
    try:
        import ctypes

        bind = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)
        return [bind((name, ctypes.pythonapi)) for name in ("PyObject_GC_UnTrack", "PyObject_GC_Track")]
    except (ImportError, AttributeError):
        return None


def _unfreeze(objects: list[object]) -> None:
    """Move objects to the youngest generation, by having the collector track them again."""
    untrack, track = tracking()
    addresses = [*map(id, objects)]
    # Tracking an object twice aborts the process. So no Python code may run between the two calls: they
    # are made from C, and no collection starts, whose finalizers could switch threads.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        deque(zip(map(untrack, addresses), map(track, addresses), strict=True), maxlen=0)
    finally:
        if was_enabled:
            gc.enable()
