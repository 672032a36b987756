"""Finds garbage among the objects that `gc.freeze` has hidden from the collector, in short steps.

Python can only unfreeze all objects, and the collection that follows takes as long as the heap is large. The
functions here unfreeze just those that seem to be garbage. They can be wrong both ways. That is harmless: the
collector still decides what is freed.

Programs count on prompt release: a `memoryview` locks its buffer, and a tuple that is still being filled
cannot be resized while it has a second reference. So between steps only long-lived objects are held, and no
tuples.
"""

from __future__ import annotations

import gc
import sys
import sysconfig
from collections import Counter, defaultdict, deque
from collections.abc import Generator, Iterable, Iterator
from functools import cache, partial
from itertools import chain
from types import ModuleType
from typing import Any, Final

from multiraft import native

STEP_OBJECTS: Final = 500
STEP_REFERENTS: Final = 5000
OWN_REFERENCES: Final = 3
"""To an object while `sys.getrefcount` is mapped over a slice: the list's, the slice's and the call's."""
TUPLE_DEPTH: Final = 4
OWNED_OBJECTS_MAX: Final = 5000
CONTAINERS: Final[tuple[Any, ...]] = (dict, list, tuple, set, frozenset, deque)
SHARED_REFERENCES: Final = 200
"""An object with more references is taken to be shared by many groups."""


def count_unfrozen(generation: int | None = None) -> int:
    """Without letting another thread run while the list of them exists."""
    return sum(map(len, map(gc.get_objects, [generation])))


def unfreeze_owned(owner: object) -> None:
    """Move an object, and the nearest that only it seems to use, to the youngest generation."""
    level = [*filter(gc.is_tracked, [owner])]
    found = {id(each): each for each in level}
    while level and len(found) < OWNED_OBJECTS_MAX:
        current, level = level, []
        for each in chain.from_iterable(map(gc.get_referents, current)):
            if gc.is_tracked(each) and id(each) not in found and not _stays_frozen(each):
                found[id(each)] = each
                level.append(each)
                if len(found) >= OWNED_OBJECTS_MAX:
                    break
    _unfreeze([*found.values()])


def _stays_frozen(found: Any) -> bool:
    """What is shared, or would lengthen collections if it were. A large container goes with its owner."""
    kind = type(found)
    if issubclass(kind, (type, ModuleType)) or (kind is dict and "__builtins__" in found):
        return True
    size = next((base.__len__(found) for base in CONTAINERS if issubclass(kind, base)), 0)
    return size > OWNED_OBJECTS_MAX or sys.getrefcount(found) > SHARED_REFERENCES


class _Marks:
    """A set of objects that keeps none of them alive. It takes one byte for each 32 bytes of the heap."""

    def __init__(self) -> None:
        self._pages = defaultdict[int, bytearray](partial(bytearray, 1 << 13))

    def has(self, found: object) -> bool:
        at = id(found) >> 5
        return bool(self._pages[at >> 13][at & 0x1FFF])

    def turn(self, objects: Iterable[object], to: int) -> list[object]:
        """Add objects with 1, or remove them with 0. Returns those for which that was a change."""
        pages, changed = self._pages, []
        for each in objects:
            at = id(each) >> 5
            page = pages[at >> 13]
            if page[at & 0x1FFF] != to:
                page[at & 0x1FFF] = to
                changed.append(each)
        return changed


def _drain(objects: list[object], count: int = STEP_OBJECTS) -> Iterator[list[object]]:
    while objects:
        some = objects[-count:]
        del objects[-count:]
        yield some


def _referents(objects: list[object]) -> list[object]:
    """A tuple counts as a part of the object that holds it."""
    found: list[object] = []
    for _ in range(TUPLE_DEPTH):
        level = [*filter(gc.is_tracked, gc.get_referents(*objects))]
        found += level
        if not (objects := [each for each in level if type(each) is tuple]):
            break
    return found


def _list_frozen() -> list[object]:
    """This freezes all others. It takes as long as the heap is large, some 20 ms for a million objects."""
    unfrozen = count_unfrozen(2)
    gc.unfreeze()  # which appends them to the oldest generation
    objects = gc.get_objects(2)
    del objects[:unfrozen]
    native.replace_tuples(objects)
    gc.freeze()  # with the list, which young collections would otherwise walk
    return objects


class Search:
    """One search of all frozen objects. It holds them until it has ended or is dropped."""

    def __init__(self) -> None:
        self._unreached = _Marks()

    def unfreeze_garbage(self, roots: list[object]) -> Generator[None, None, int]:
        """Returns the number of objects. The more that `roots` reach, the less memory this takes."""
        frozen, listed, suspects = _list_frozen(), list[object](), list[object]()
        for some in _drain(frozen):
            yield
            listed += self._unreached.turn(filter(_may_be_held, some), 1)
        yield from self._reach(roots)
        inner = Counter[int]()
        for some in _drain(listed):
            suspects += (left := [*filter(self._unreached.has, some)])
            inner.update(map(id, filter(self._unreached.has, _referents(left))))
            del left, some
            yield
        # As in the collector: an object with more references than the suspects hold is in use. The local
        # variables of running functions, for one, cannot be followed from any root.
        in_use: list[object] = []
        for at in range(0, len(suspects), STEP_OBJECTS):
            counts = [*map(sys.getrefcount, suspects[at : at + STEP_OBJECTS])]
            for place, count in enumerate(counts, at):
                if count - OWN_REFERENCES > inner[id(suspects[place])]:
                    in_use.append(suspects[place])
            yield
        yield from self._reach(in_use)
        count = 0
        for some in _drain(suspects):
            garbage = [*filter(self._unreached.has, some)]
            _unfreeze(garbage + [each for each in _referents(garbage) if type(each) is tuple])
            count += len(garbage)
            yield
        return count

    def _reach(self, roots: list[object]) -> Iterator[None]:
        todo: list[object] = []
        for some in _drain(roots):
            self._unreached.turn(some, 0)
            todo += some
            yield
        for some in _drain(todo):
            referents = _referents(some)
            while len(referents) > STEP_REFERENTS:  # one container can have very many
                todo += self._unreached.turn(next(_drain(referents, STEP_REFERENTS)), 0)
                yield
            todo += self._unreached.turn(referents, 0)
            del referents
            yield


def _may_be_held(found: object) -> bool:
    return found is not None and type(found) is not memoryview


@cache
def tracking() -> Any:
    """Two functions of Python's C API. None if they cannot be called, and then nothing can be unfrozen."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return None
    try:
        import ctypes

        bind = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)
        return [bind((name, ctypes.pythonapi)) for name in ("PyObject_GC_UnTrack", "PyObject_GC_Track")]
    except (ImportError, AttributeError):
        return None


def _unfreeze(objects: list[object]) -> None:
    """Move objects to the youngest generation, by having the collector track them again."""
    untrack, track = tracking()
    addresses = [*{*map(id, objects)}]
    # Tracking an object twice aborts the process. So no Python code may run between the two calls: they
    # are made from C, and no collection starts, whose finalizers could switch threads.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        deque(zip(map(untrack, addresses), map(track, addresses), strict=True), maxlen=0)
    finally:
        if was_enabled:
            gc.enable()
