"""Ends a simulated host between two lines of the application's code, preferably between two of its writes."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from types import FrameType
from typing import Any, Final

HOOKS: Final = ("apply", "batch", "sync", "split", "merge", "restore", "discard")
WRITES: Final = (1, 1, 1, 2, 2, 3, 4, 6)
LINES_MAX: Final = 600
VISITS_MAX: Final = 2
"""Of one line in one event, or no crash would come after a long loop."""
COMPARED_BYTES: Final = 16 << 10
_NOT_TRACED: Final = {*sys.stdlib_module_names, "multiraft"}


class Trap:
    """Calls `spring` after a random number of changes in the directory, or else of lines."""

    def __init__(self, directory: Path, random: Random, spring: Callable[[str], None]) -> None:
        self._directory, self._spring = directory, spring
        self._writes, self._lines = random.choice(WRITES), random.randrange(LINES_MAX)
        self._visits = Counter[tuple[str, int]]()
        self._files: object = None

    def watch(self) -> None:
        """For one event. The caller restores the trace function."""
        self._visits.clear()
        self._files = None
        sys.settrace(self._on_call)

    def _on_call(self, frame: FrameType, *_: object) -> Any:
        name, caller = frame.f_code.co_name, frame.f_back
        is_machine = frame.f_globals.get("__name__") == "multiraft.sqlite.machine"
        if name == "__del__" or (_package(frame) in _NOT_TRACED and not is_machine):
            return None
        while caller is not None and _package(caller) in sys.stdlib_module_names:  # contextlib, for one
            caller = caller.f_back
        return self._on_line if name in HOOKS or (caller and caller.f_trace == self._on_line) else None

    def _on_line(self, frame: FrameType, event: str, _: object) -> Any:
        place = frame.f_code.co_filename, frame.f_lineno
        if event == "line" and self._visits[place] < VISITS_MAX:
            self._visits[place] += 1
            before, self._files = self._files, _contents(self._directory)
            self._writes -= before is not None and before != self._files
            self._lines -= 1
            if min(self._writes, self._lines) <= 0:
                self._spring(f"in {frame.f_code.co_name}, before {Path(place[0]).name}:{place[1]}")
        return self._on_line


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _contents(directory: Path) -> object:
    """Both ends of each file. Modification times are too coarse, and would not replay."""
    found = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError), open(f"{parent}/{name}", "rb", buffering=0) as file:
                head, size = file.read(COMPARED_BYTES), file.seek(0, os.SEEK_END)
                found[file.name] = size, head, os.pread(file.fileno(), COMPARED_BYTES, size - len(head))
    return found
