"""Room on the disk that a host keeps for itself, so that a full disk can be emptied through it.

The reserve is a file of zeros beside the log. While it is there, writes are taken. When free room runs low
the host first refuses what adds data, and only then gives the reserve away, so that nothing but what makes
room can use it: the log's next segment, the compaction of log and state, the deletion of groups and keys.
When there is room again the file is made anew, and only then are writes taken. The other way round a burst
of writes could use up the last of it, and nobody could delete anything any more.

Whether the file survives a power cut, whole or in part, does not matter: each start looks at what is there.
"""

from __future__ import annotations

import threading
from contextlib import closing
from typing import Final

from multiraft.errors import NO_ROOM
from multiraft.interfaces import Files
from multiraft.storage.files import size_of, storage_error

NAME: Final = "reserve"
DISK_SHARE: Final = 8
"""On a small disk the reserve takes at most one part in this many."""
LOW_BYTES_MIN: Final = 64 << 20
"""Writes stop with this much free room, however small segments are. What is written between two looks at the
disk, and what state machines have yet to write out, does not shrink with them."""


class Reserve:
    """Any thread may call any method.

    Attributes:
        size: Bytes of the file.
        low: With less free room than this it is given away.
        last: With less than this, and nothing left to give away, nothing is added to the log that can wait.
        held: The file is there.
        given: It was given away, and there was no room for it since.
    """

    def __init__(self, files: Files, folder: str, segment_bytes: int) -> None:
        """`folder`: the data folder, which is locked by the caller."""
        self._files = files
        self._folder = folder
        self._path = f"{folder}/{NAME}"
        self._lock = threading.Lock()
        free, whole = files.room(folder)
        # Another segment, and as much again for what state machines have in memory and still write out.
        self.low = min(max(2 * segment_bytes, LOW_BYTES_MIN), whole // DISK_SHARE)
        # Smaller than a segment, so that the largest files of a data folder are still those of its log.
        part = min(segment_bytes, self.low)
        self.size = part - part // 16
        self.last = self.low * 3 // 16  # state machines still have to flush what they applied
        self._disk_bytes = whole
        self.given = False
        self.held = files.exists(self._path)
        if self.held and free < self.low:
            self.release()
        elif self.held and size_of(files, self._path) < self.size:
            # Its size was lost in a power cut, or segments had another one.
            self.held = False
            self.make()

    @property
    def enough(self) -> int:
        """Free room with which the file is made anew: what is left then is twice what takes it away."""
        return self.size + 2 * self.low

    def fit(self, segment_bytes: int, total_bytes: int) -> tuple[int, int]:
        """Scale the segment size and the log's budget down to a small disk.

        Otherwise allocating one segment could take the disk from above `low` to completely full.
        """
        disk = self._disk_bytes
        if not disk:  # the file system reports no size
            return segment_bytes, total_bytes
        return min(segment_bytes, max(1 << 20, disk // 32)), min(total_bytes, disk // 4)

    def free(self) -> int:
        """Bytes that may still be written, the reserve left out. Raises: StorageFailed."""
        try:
            return self._files.room(self._folder)[0]
        except OSError as error:
            raise storage_error(error, f"checking the free space of {self._folder}") from error

    def release(self) -> None:
        """Give the room to whoever needs it. Raises: StorageFailed."""
        with self._lock:
            if self.held:
                self._remove()
                self.held, self.given = False, True

    def make(self) -> bool:
        """Take the room; False when there is none, as where a quota ends before the disk does.

        Raises: StorageFailed, for any other reason.
        """
        with self._lock:
            if self.held:
                return True
            try:
                with closing(self._files.open(self._path, create=True)) as file:
                    file.allocate(self.size)
            except OSError as error:
                if error.errno not in NO_ROOM:
                    raise storage_error(error, f"making {self._path}") from error
                self._remove()
                return False
            self.held, self.given = True, False
            return True

    def _remove(self) -> None:
        try:
            self._files.remove(self._path)
        except FileNotFoundError:
            pass  # it was never made, or somebody deleted it to make room
        except OSError as error:
            raise storage_error(error, f"deleting {self._path}") from error
