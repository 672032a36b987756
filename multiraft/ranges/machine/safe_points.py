"""Where an interrupt of the watchdog would damage the process, and not only end its function.

An import that is cut short leaves a package without its submodules, and some extensions cannot be loaded
twice. A lock that is cut off between `acquire` and `try`, or inside `release`, stays locked for all threads.
"""

from __future__ import annotations

import sys
import traceback
from itertools import dropwhile
from types import CodeType, FrameType
from typing import Final

FAILED_IMPORTS_MAX: Final = 4
_LOADING: Final = frozenset({"create_module", "exec_module"})
_IMPORT_LOCKS: Final = frozenset({"importlib._bootstrap", "_frozen_importlib"})
_LOCKING: Final = frozenset({"__enter__", "__exit__", "acquire", "release", "_acquireLock", "_releaseLock"})


def hazards(thread: int, base: CodeType) -> tuple[FrameType | None, bool, bool]:
    """What the function that `base` has called in a thread is doing.

    Returns the outermost frame that loads a module, whether the thread is in the import system's own code,
    and whether it handles another lock. The search for a module does not count, or a loop of failing imports
    could hardly be interrupted.
    """
    frame, frames = sys._current_frames().get(thread), []
    is_in_importlib = frame is not None and frame.f_globals.get("__name__") in _IMPORT_LOCKS
    while frame is not None and frame.f_code is not base:
        frames.append(frame)
        frame = frame.f_back
    called = frames[-2::-1]  # the function itself may have any name
    loading = next((each for each in dropwhile(_is_foreign, called) if each.f_code.co_name in _LOADING), None)
    return loading, is_in_importlib, any(each.f_code.co_name in _LOCKING for each in called)


def _is_foreign(frame: FrameType) -> bool:
    """Not of the import system. Until that is entered, a function only shares its name with a loader."""
    return not str(frame.f_globals.get("__name__")).startswith(("importlib.", "_frozen_importlib"))


class Imports:
    """Those that the watchdog has found in one call after its limit.

    It waits for the one that was running, and for first imports that follow it without a gap. It does not
    wait for a module that is loaded again, or after several have failed: such a loop need not end.
    """

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], tuple[FrameType, float]] = {}

    def began_s(self, loading: FrameType | None, now_s: float) -> float | None:
        """When the import of a frame from `hazards` was first seen. None if it is not to be waited for."""
        if loading is None:
            return now_s
        found = loading.f_locals  # the loader protocol is exec_module(module) and create_module(spec)
        name = getattr(found.get("module"), "__name__", None) or getattr(found.get("spec"), "name", "")
        first, began_s = self._seen.setdefault((loading.f_code.co_name, str(name)), (loading, now_s))
        failed = {each for _, each in self._seen if each != name and each not in sys.modules}
        return began_s if first is loading and len(failed) < FAILED_IMPORTS_MAX else None


def forget_partial_imports(error: BaseException) -> None:
    """Make the next import of what `error` has cut short start afresh."""
    names = [
        frame.f_globals.get("__name__")
        for frame, _ in traceback.walk_tb(error.__traceback__)
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__spec__") is not None
    ]
    # Python has dropped these modules. It would not bind their remaining submodules to them again.
    prefixes = tuple(f"{name}." for name in names if name not in sys.modules)
    for name in [*sys.modules] if prefixes else ():
        if name.startswith(prefixes):
            sys.modules.pop(name, None)
