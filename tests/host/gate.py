"""Gates before the syncs of a host's files, or before what a machine applies: tests look meanwhile."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

from multiraft.interfaces import File
from multiraft.storage.files import OsFiles
from multiraft.types import Entry


class Gate:
    """Lets everybody pass while it is open, and holds those that come while it is shut."""

    def __init__(self) -> None:
        self._open = threading.Event()
        self._open.set()
        self.waiting = 0

    def shut(self) -> None:
        self._open.clear()

    def open(self) -> None:
        self._open.set()

    def pass_through(self) -> None:
        self.waiting += 1
        assert self._open.wait(60), "nobody opened the gate"
        self.waiting -= 1


class GatedFile:
    """A real file whose `sync` waits at a gate first."""

    def __init__(self, file: File, gate: Gate) -> None:
        self._file = file
        self._gate = gate
        self.read = file.read
        self.write = file.write
        self.allocate = file.allocate
        self.truncate = file.truncate
        self.size = file.size
        self.close = file.close

    def sync(self) -> None:
        self._gate.pass_through()
        self._file.sync()


class GatedFiles(OsFiles):
    """The real file system, with a gate before each fdatasync of the log."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate

    def open(self, path: str, *, create: bool = False) -> File:
        file = super().open(path, create=create)
        # Other files are written at times of their own, and would count as waiting.
        return GatedFile(file, self._gate) if Path(path).parent.name == "wal" else file


class Gated:
    """Mixed into a state machine that works in a thread: it applies nothing while its gate is shut."""

    blocking = True

    def __init__(self) -> None:
        super().__init__()
        self.gate = Gate()

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self.gate.pass_through()
        applied: Sequence[object] = super().apply(entries)  # type: ignore[misc]  # the machine's
        return applied
