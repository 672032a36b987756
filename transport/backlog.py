"""What waits for a bulk lane whose `Window` is full: groups take turns. Pure.

In one queue, a small write would wait for megabytes of another group. Here each frame leaves when it would
be complete if all owners that wait shared the link equally (weighted fair queueing: Demers, Keshav and
Shenker, 1989). So a small frame of a quiet group goes next, a large one is not starved, and the frames of one
owner keep their order.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from heapq import heappop, heappush
from itertools import count
from typing import Final

import attrs

from multiraft.messages import Envelope, Question, entry_bytes
from multiraft.runtime.shares import Limiter
from multiraft.transport.frames import PREFIX_BYTES
from multiraft.transport.parts import FIRST, LAST, MIDDLE, PART_BYTES

RESERVE_PART: Final = 8
"""When the backlog is full, owners divide this part of its bound among them, on top of it."""
FRAME_WEIGHT: Final = 256
"""The memory of a waiting frame beside its bytes."""


@attrs.define(eq=False)
class _Waiting:
    frame: bytes
    grant: Hashable
    """For the `Limiter`."""
    left: int = 0
    """Bytes of it that have left in parts."""


class Backlog:
    """The waiting frames of one session, by their owners (`messages.by_owner`).

    Args:
        max_bytes: Beyond it, only owners that have little waiting get more in. The last frame may exceed it.
        has_parts: The other host joins parts, so a large frame can be interrupted.
    """

    def __init__(self, max_bytes: int, *, has_parts: bool) -> None:
        self._room = Limiter(max_bytes, reserve=max_bytes // RESERVE_PART)
        self._has_parts = has_parts
        self._numbers = count()
        self._waiting: list[tuple[float, int, _Waiting]] = []
        """A heap, by the value of `_served` at which each frame would be complete."""
        self.frame_bytes = 0
        # The link that is shared equally, which only decides the order:
        self._served = 0.0
        """The bytes that an owner would have sent on it, had it always had something waiting."""
        self._unfinished: list[tuple[float, int, Hashable]] = []
        """A heap of the frames that it has not completed, with their owners."""
        self._ends: dict[Hashable, float] = {}
        """When it completes the last frame of each owner that has one."""
        self._questions_end = 0.0
        """The latest of these ends among the owners that are no groups."""

    def __len__(self) -> int:
        return len(self._waiting)

    def has_room(self, owned: Mapping[Hashable, Sequence[Envelope]]) -> bool:
        """Before they are encoded: a large value takes long, and its sender tries again and again."""
        return all(self._room.has_room(owner, _weight(items)) for owner, items in owned.items())

    def push(self, owner: Hashable, frames: Sequence[bytes]) -> None:
        """Queue frames for which there was room. Those of no owner stay behind all but the groups'."""
        end = self._ends.get(owner, self._served)
        if owner is None:
            end = max(end, self._questions_end)
        for frame in frames:
            end += len(frame)
            number, grant = next(self._numbers), self._room.charge(owner, len(frame) + FRAME_WEIGHT)
            heappush(self._waiting, (end, number, _Waiting(frame, grant)))
            heappush(self._unfinished, (end, number, owner))
            self.frame_bytes += len(frame)
        self._ends[owner] = end
        if not isinstance(owner, int):  # which is a group
            self._questions_end = max(self._questions_end, end)

    def take(self, enough_bytes: int, whole_bytes: int) -> bytes:
        """The next frames and parts, until they have `enough_bytes` or nothing waits.

        Frames of up to `whole_bytes` leave whole: parts cost copies, and gain nothing on a wide link.
        """
        taken: list[bytes | memoryview] = []
        before = self.frame_bytes
        while self._waiting and before - self.frame_bytes < enough_bytes:
            first = self._waiting[0][2]
            if first.left or (self._has_parts and len(first.frame) > max(whole_bytes, 2 * PART_BYTES)):
                taken += self._next_part(first)
            else:
                taken.append(first.frame)
                self._leave(first, len(first.frame))
        return b"".join(taken)

    def _next_part(self, waiting: _Waiting) -> tuple[bytes, memoryview]:
        start = waiting.left or PREFIX_BYTES
        part = memoryview(waiting.frame)[start : start + PART_BYTES]
        end = start + len(part)
        mark = FIRST if not waiting.left else LAST if end == len(waiting.frame) else MIDDLE
        self._leave(waiting, end - waiting.left)
        return (1 + len(part)).to_bytes(PREFIX_BYTES, "big") + bytes([mark]), part

    def _leave(self, first: _Waiting, size: int) -> None:
        first.left += size
        self.frame_bytes -= size
        if first.left == len(first.frame):
            heappop(self._waiting)
            self._room.give_back(first.grant, len(first.frame) + FRAME_WEIGHT)
        self._serve(size)

    def _serve(self, size: float) -> None:
        """Have the shared link carry as many bytes as the real one did."""
        unfinished, ends = self._unfinished, self._ends
        while unfinished:
            end, _, owner = unfinished[0]
            needed = (end - self._served) * len(ends)
            if needed > size and self._waiting:
                self._served += size / len(ends)
                return
            size, self._served = size - needed, end
            heappop(unfinished)
            if ends[owner] == end:
                del ends[owner]


def _weight(items: Sequence[Envelope]) -> int:
    bodies = sum(len(message.body) for _, _, message in items if type(message) is Question)
    return entry_bytes(items) + bodies + FRAME_WEIGHT
