"""Bounds the results that reads of several ranges hold while they wait for their other ranges.

A result's size is unknown in advance. Once too much is held, only one large read continues. The others drop
what arrives, and ask for it again when it is their turn.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import trio

from multiraft.cluster.routing.batching import Waiter
from multiraft.host.calls import Later

TOTAL_BYTES: Final = 16 << 20
SMALL_BYTES: Final = 64 << 10
ELEMENT_BYTES: Final = 48


class PartialReads:
    """Those of one host."""

    def __init__(self) -> None:
        self.size = 0
        self.queue: dict[PartialRead, trio.Event] = {}
        """The first may exceed the limit."""


class PartialRead:
    def __init__(self, reads: PartialReads) -> None:
        self._reads, self._size, self._is_open = reads, 0, True

    async def part(self, submit: Callable[[Waiter], None]) -> Sequence[Any]:
        """Return the results of a request, which may be submitted twice."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            submit(part := _Part(self))
            found: Sequence[Any] | None = await part.done
            if found is not None:
                return found
            await self._reads.queue[self].wait()

    def keeps(self, size: int) -> bool:
        reads = self._reads
        if not self._is_open:
            return False
        if self._size + size > SMALL_BYTES and reads.size + size > TOTAL_BYTES:
            reads.queue.setdefault(self, trio.Event())
            if next(iter(reads.queue)) is not self:
                return False
        self._size += size
        reads.size += size
        return True

    def close(self) -> None:
        reads, self._is_open = self._reads, False
        reads.size -= self._size
        if reads.queue.pop(self, None) is not None and reads.queue:
            next(iter(reads.queue.values())).set()


class _Part:
    """Decides in the callback, because all reads of a barrier end before any task runs."""

    def __init__(self, read: PartialRead) -> None:
        self._read, self.done = read, Later()

    @property
    def listening(self) -> bool:
        return self.done.listening

    def resolve(self, results: Any) -> None:
        self.done.resolve(results if self._read.keeps(sum(map(_size, results))) else None)

    def fail(self, error: Exception) -> None:
        self.done.fail(error)


def _size(value: object) -> int:
    """An estimate: long lists are sampled."""
    if isinstance(value, list):
        stride = len(value) // 16 | 1
        return ELEMENT_BYTES + stride * sum(map(_size, value[::stride]))
    return ELEMENT_BYTES + (len(value) if isinstance(value, (bytes, str)) else 0)
