"""Bounds the results that reads of several ranges hold while they wait for their other ranges.

A result's size is unknown in advance. Once too much is held, only one large read continues. The others drop
what arrives, and ask for it again when it is their turn.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import trio

from multiraft.cluster.routing.batching import Waiter
from multiraft.database_errors import TransactionTooLarge
from multiraft.engine.groups.later import Later
from multiraft.error_kinds import Kind
from multiraft.ranges.machine.execution import RESULT_BYTES_MAX
from multiraft.ranges.model.calls import result_bytes
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.functions import GET, AnyFunction

TOTAL_BYTES: Final = 16 << 20
SMALL_BYTES: Final = 64 << 10
ELEMENT_BYTES: Final = 48
VALUES_TOO_LARGE: Final = Kind.RESULT_TOO_LARGE.text(RESULT_BYTES_MAX >> 20)


def value_bytes(functions: Mapping[str, AnyFunction], calls: Sequence[Call], results: Sequence[Any]) -> int:
    """What counts towards `RESULT_BYTES_MAX` for all ranges together: values, and the store's results.

    Results of an application's functions are limited for each range, and by `Reply`.
    """
    return sum(
        result_bytes(result)
        for call, result in zip(calls, results, strict=False)
        if call[0] == GET or functions[call[0]].takes_turns
    )


def encoded_bytes(result: object) -> int:
    """A lower bound for a result's size in a reply. Unlike `result_bytes`, it counts sets and numbers."""
    if isinstance(result, (bytes, str)):
        return len(result)
    if isinstance(result, dict):
        result = [*result, *result.values()]
    return sum(map(encoded_bytes, result)) if isinstance(result, (list, tuple, set, frozenset)) else 1


class Reply:
    """Measures the results for a client, which cannot receive more than `limit` bytes of them.

    Holding that much just to refuse it would take too much memory. So parts beyond `RESULT_BYTES_MAX` are
    only measured at first, and are read again once the whole is known to fit.

    Attributes:
        kept: The caller adds the `encoded_bytes` of each part that it keeps.
    """

    def __init__(self, limit: int) -> None:
        self._limit, self.kept, self._skipped, self._is_measuring = limit, 0, 0, True

    def skips(self, size: int) -> bool:
        """Whether a part has to be dropped for now. Raises: TransactionTooLarge."""
        total = self.kept + self._skipped + size
        if total > self._limit:
            raise TransactionTooLarge(
                f"the results exceed {self._limit >> 20} MiB, which a client cannot receive; request fewer"
            )
        if self._is_measuring and total > RESULT_BYTES_MAX:
            self._skipped += size
            return True
        return False

    def end_measuring(self) -> None:
        self._skipped, self._is_measuring = 0, False


class Skipped(Exception):
    """`Reply` has measured a part, and dropped it."""


class PartialReads:
    """Those of one host."""

    def __init__(self) -> None:
        self.size = 0
        self.queue: dict[PartialRead, trio.Event] = {}
        """The first may exceed the limit."""


class PartialRead:
    def __init__(self, reads: PartialReads, reply: Reply | None = None) -> None:
        self._reads, self._size, self._is_open = reads, 0, True
        self.value_bytes, self.reply = 0, reply

    async def part(
        self, submit: Callable[[Waiter], None], count: Callable[[Sequence[Any]], int] = lambda _: 0
    ) -> Sequence[Any]:
        """Return the results of a request, which may be submitted twice.

        Raises:
            TransactionTooLarge: By `count`, the results of all parts have too many bytes of values. Or they
                exceed the limit of `reply`.
            Skipped: The caller has to ask again after `Reply.end_measuring`.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            submit(part := _Part(self, count))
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

    def __init__(self, read: PartialRead, count: Callable[[Sequence[Any]], int]) -> None:
        self._read, self._count, self.done = read, count, Later()

    @property
    def listening(self) -> bool:
        return self.done.listening

    def resolve(self, results: Any) -> None:
        try:
            is_kept = self._keeps(results)
        except (TransactionTooLarge, Skipped) as error:
            self.done.fail(error.with_traceback(None))  # its frames hold the results
        else:
            self.done.resolve(results if is_kept else None)

    def _keeps(self, results: Sequence[Any]) -> bool:
        read, reply, size = self._read, self._read.reply, self._count(results)
        if read.value_bytes + size > RESULT_BYTES_MAX:
            raise TransactionTooLarge(VALUES_TOO_LARGE)
        if reply is not None and reply.skips(reply_size := encoded_bytes(results)):
            raise Skipped
        if not read.keeps(size_of(results)):
            return False
        read.value_bytes += size
        if reply is not None:
            reply.kept += reply_size
        return True

    def fail(self, error: Exception) -> None:
        self.done.fail(error)


def size_of(results: Sequence[Any]) -> int:
    return sum(map(_size, results))


def _size(value: object) -> int:
    """An estimate: long lists are sampled."""
    if isinstance(value, list):
        stride = len(value) // 16 | 1
        return ELEMENT_BYTES + stride * sum(map(_size, value[::stride]))
    return ELEMENT_BYTES + (len(value) if isinstance(value, (bytes, str)) else 0)
