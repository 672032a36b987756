"""Where an interrupt of the watchdog would damage the process, and not only end its function.

An import that is cut short leaves a package without its submodules, and some extensions cannot be loaded
twice. A lock that is cut off between `acquire` and `try`, or inside `release`, stays locked for all threads.
"""

from __future__ import annotations

import sys
import traceback
from types import CodeType
from typing import Final

_LOADING: Final = frozenset({"create_module", "exec_module"})
_IMPORT_LOCKS: Final = frozenset({"importlib._bootstrap", "_frozen_importlib"})
_LOCKING: Final = frozenset({"__enter__", "__exit__", "acquire", "release", "_acquireLock", "_releaseLock"})


def hazards(thread: int, base: CodeType) -> tuple[bool, bool]:
    """Whether the function that `base` has called in a thread is importing, and whether it handles a lock.

    The search for a module does not count, or a loop of failing imports could hardly be interrupted.
    """
    frame, names = sys._current_frames().get(thread), []
    is_importing = frame is not None and frame.f_globals.get("__name__") in _IMPORT_LOCKS
    while frame is not None and frame.f_code is not base:
        names.append(frame.f_code.co_name)
        frame = frame.f_back
    called = {*names[:-1]}  # the function itself may have any name
    return is_importing or bool(called & _LOADING), bool(called & _LOCKING)


def forget_partial_imports(error: BaseException) -> bool:
    """Make the next import of what `error` has cut short start afresh. Returns whether there was any."""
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
    return bool(prefixes)
