"""The file `log-end`: how far the log has reached. A log that lacks its newest part looks whole without it.

It has two notes, in sectors of their own, and each is true whenever it is written:

1. The first names the newest segment and the size of its file. It is synced before that segment gets a batch,
   so a missing or shortened segment shows after any crash.
2. The second follows every sync of the log, before the acknowledgement, and is not synced itself. It survives
   the end of the process, and a power cut once the system has written it back.

A note that is torn or missing only says less.
"""

from __future__ import annotations

import struct
from contextlib import closing
from typing import Final, NamedTuple
from zlib import crc32

from multiraft.errors import StorageFailed
from multiraft.interfaces import Files
from multiraft.storage.format import BATCH_HEADER_BYTES
from multiraft.storage.segment import Claims, End, segment_name

NAME: Final = "log-end"
"""It sorts before `wal`, so a copy of a running host's directory in name order has no newer note than log."""
VERSION: Final = 1
PROGRESS_AT: Final = 512
_MAGIC: Final = b"mraftpos"
_NOTE: Final = struct.Struct("<8sIQQQ")


class LostEnd(StorageFailed):
    """The log ends before a place that it had reached."""


class Reached(NamedTuple):
    """The log was durable up to `offset` in this segment, whose file had at least `size` bytes."""

    sequence: int = 0
    offset: int = 0
    size: int = 0

    def or_later(self, other: Reached) -> Reached:
        if self.sequence != other.sequence:
            return max(self, other)
        return Reached(self.sequence, max(self.offset, other.offset), max(self.size, other.size))

    def objection(self, sequence: int, size: int, end: End, found: Claims) -> str:
        """Why the log cannot end like this in its last segment, a file of `size` bytes. Empty if it can."""
        name = segment_name(self.sequence)
        if (sequence, end.offset) < (self.sequence, self.offset):
            return f"it had reached byte {self.offset} of {name}"
        # Nothing is lost if the cut is behind the last batch.
        is_cut = bool(end.reason) and found.extent + BATCH_HEADER_BYTES > size
        if sequence == self.sequence and size < self.size and is_cut:
            return f"{name} had {self.size} bytes and has {size}"
        return ""


def pack_note(sequence: int, offset: int, size: int = 0) -> bytes:
    note = _NOTE.pack(_MAGIC, VERSION, sequence, offset, size)
    return note + crc32(note).to_bytes(4, "little")


def read_reached(files: Files, data_dir: str) -> Reached:
    """Raises: OSError; StorageFailed if a later version wrote the file."""
    path, reached = f"{data_dir}/{NAME}", Reached()
    if not files.exists(path):
        return reached
    with closing(files.open(path)) as file:
        data = file.read(0, 2 * PROGRESS_AT).ljust(2 * PROGRESS_AT, b"\0")
    for at in (0, PROGRESS_AT):
        magic, version, *place = _NOTE.unpack_from(data, at)
        end = at + _NOTE.size
        if magic == _MAGIC and crc32(data[at:end]) == int.from_bytes(data[end : end + 4], "little"):
            if version > VERSION:
                raise StorageFailed(
                    f"{path} has format {version}, and this version of multiraft knows format {VERSION}: "
                    "start the host with the version that ran here last"
                )
            reached = reached.or_later(Reached(*place))
    return reached


class EndFile:
    """The open file. It belongs to whoever writes the log."""

    def __init__(self, files: Files, data_dir: str, reached: Reached) -> None:
        """Keep only the place of `reached`. A start may shorten the last segment, or replace an empty one."""
        self.file = files.open(f"{data_dir}/{NAME}", create=True)
        try:
            self.file.write(PROGRESS_AT, pack_note(reached.sequence, reached.offset))
            self.begin(Reached(reached.sequence, reached.offset))
            files.sync_folder(data_dir)
        except BaseException:
            self.file.close()
            raise

    def begin(self, segment: Reached) -> None:
        """Call it once the segment's name is durable."""
        self.file.write(0, pack_note(*segment))
        self.file.sync()

    def advance(self, sequence: int, offset: int) -> None:
        """Call it after the log's sync."""
        self.file.write(PROGRESS_AT, pack_note(sequence, offset))
