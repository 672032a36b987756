"""The part of a transaction that is still to be sent, and its division by range. No I/O."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from multiraft.cluster.routing.range_map import Range, RangeMap
from multiraft.ranges.model.calls import Read, SeenSpan
from multiraft.ranges.model.commands import (
    Body,
    Call,
    body_of,
    with_locks,
)
from multiraft.ranges.model.functions import EFFECT, PUT, STAGED, UNRETAINED
from multiraft.ranges.model.spans import Span
from multiraft.ranges.model.timing import Timing
from multiraft.ranges.model.tokens import Token
from multiraft.ranges.requests.request import keys_of

_BLIND: Final = frozenset({PUT, EFFECT, STAGED, UNRETAINED})


class Work:
    """Calls by their position in the request, reads to validate, and keys and spans to lock."""

    __slots__ = ("calls", "locks", "reads")

    def __init__(
        self,
        calls: dict[int, Call] | None = None,
        reads: list[Read] | None = None,
        locks: list[bytes | Span] | None = None,
    ) -> None:
        self.calls, self.reads, self.locks = calls or {}, reads or [], locks or []

    def __len__(self) -> int:
        return len(self.calls) + len(self.reads) + len(self.locks)

    def add(self, other: Work) -> None:
        self.calls |= other.calls
        self.reads += other.reads
        self.locks += other.locks

    def by_range(self, ranges: RangeMap) -> dict[Range, Work]:
        parts: dict[Range, Work] = defaultdict(Work)
        for at, call in sorted(self.calls.items()):
            parts[ranges.find(call[1])].calls[at] = call
        for read in self.reads:
            if isinstance(read, SeenSpan):
                for range_, start, end in ranges.cut(read.key, read.end):
                    parts[range_].reads.append(read.cut(start, end))
            else:
                parts[ranges.find(read.key)].reads.append(read)
        for lock in self.locks:
            if isinstance(lock, bytes):
                parts[ranges.find(lock)].locks.append(lock)
            else:
                for range_, start, end in ranges.cut(*lock):
                    parts[range_].locks.append((start, end))
        return parts

    def split_off_half(self) -> Work:
        """Remove the later half and return it."""
        later, self.calls = Work(), dict(sorted(self.calls.items()))
        for _ in range(len(self) // 2):
            if self.calls:
                later.calls.update([self.calls.popitem()])
            elif self.reads:
                later.reads.append(self.reads.pop())
            else:
                later.locks.append(self.locks.pop())
        return later

    def used(self) -> list[bytes | Span]:
        """The keys and spans whose contents matter to it."""
        used = [call[1] for call in self.calls.values() if call[0] not in _BLIND]
        used += [(read.key, read.end) if type(read) is SeenSpan else read.key for read in self.reads]
        return used + self.locks

    def encode(self, timing: Timing | None, token: Token | None = None, max_bytes: int | None = None) -> Body:
        checks = [read.encode() for read in self.reads] + ([] if timing is None else [timing.encode()])
        return body_of([*self.calls.values()], checks, token, max_bytes)

    def hull(self) -> Span:
        return with_locks(keys_of([*self.calls.values()], self.reads), self.locks).hull()
