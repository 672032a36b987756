"""Frees one owner's objects, although `gc.freeze` has hidden them from the collector.

Python can only unfreeze all objects, and the collection that follows takes as long as the heap is large.
The choice made here can be wrong both ways. That is harmless: the collector still decides what is freed.
"""

from __future__ import annotations

import gc
import sys
import sysconfig
from collections import deque
from functools import cache
from itertools import chain
from types import ModuleType
from typing import Any, Final

OWNED_OBJECTS_MAX: Final = 5000
CONTAINERS: Final[tuple[Any, ...]] = (dict, list, tuple, set, frozenset, deque)
SHARED_REFERENCES: Final = 200
"""An object with more references is taken to be shared by many groups."""


def count_unfrozen() -> int:
    """Without letting another thread run while the list of them exists."""
    return sum(map(len, map(gc.get_objects, [None])))


def dismantle(*finished: object) -> None:
    """Delete all attributes of objects that will never be used again, which breaks their reference cycles.

    The connections of trio (TLS), hypercorn and h2 keep their own bound methods. One that has lasted a few
    seconds is frozen, and would keep its buffers until the next full collection, which can be hours away.
    """
    for each in finished:
        vars(each).clear()


def unfreeze_owned(owner: object, shared: int) -> None:
    """Move an object, and the nearest that only it seems to use, to the youngest generation.

    The search stops at the object whose identity is `shared`. A host with few groups has too few references
    to look shared, and searching it would take milliseconds for each group.
    """
    level = [*filter(gc.is_tracked, [owner])]
    found = {id(each): each for each in level}
    while level and len(found) < OWNED_OBJECTS_MAX:
        current, level = level, []
        for each in chain.from_iterable(map(gc.get_referents, current)):
            if (
                gc.is_tracked(each)
                and id(each) != shared
                and id(each) not in found
                and not _stays_frozen(each)
            ):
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
