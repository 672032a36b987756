"""A large frame in parts, so that smaller ones can pass it. Pure; docs/wire-format.md has the format.

A part is a frame whose body is a mark and some bytes of the large frame's body. Frames may come between two
parts, in parts too, but those end before the interrupted one goes on.
"""

from __future__ import annotations

from typing import Final

from multiraft.transport.frames import FRAME_BYTES_MAX, WireError

FIRST, MIDDLE, LAST = 0xFC, 0xFD, 0xFE
"""No CBOR item begins with one of these."""
PART_BYTES: Final = 32 << 10
UNFINISHED_BYTES_MAX: Final = 2 * FRAME_BYTES_MAX
"""Of all frames that have begun. A `Backlog` holds much less."""


class Parts:
    """Joins the parts that arrive on one stream."""

    def __init__(self) -> None:
        self._frames: list[list[memoryview]] = []
        """The parts of each unfinished frame; the last one goes on next."""
        self._bytes = 0

    def add(self, body: bytes) -> bytes | None:
        """Take a part. Returns the body of the frame that it completes, if any. Raises: WireError."""
        mark, part = body[0], memoryview(body)[1:]
        if mark != LAST and len(part) < PART_BYTES:
            raise WireError(f"a part of {len(part)} bytes; only the last has less than {PART_BYTES}")
        if mark == FIRST:
            self._frames.append([])
        elif not self._frames:
            raise WireError("a part of a frame that has not begun")
        self._bytes += len(part)
        if self._bytes > UNFINISHED_BYTES_MAX:
            raise WireError(f"unfinished frames of more than {UNFINISHED_BYTES_MAX} bytes")
        self._frames[-1].append(part)
        if mark != LAST:
            return None
        whole = b"".join(self._frames.pop())
        self._bytes -= len(whole)
        return whole
