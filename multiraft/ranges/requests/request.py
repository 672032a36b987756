"""Requests on the calling host: what a caller asked for, checked and encoded."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import attrs

from multiraft.cluster.routing.batching import Routed, Waiter
from multiraft.database_errors import TransactionTooLarge, UnknownFunction
from multiraft.ranges.model.commands import (
    Call,
    Check,
    body_of,
)
from multiraft.ranges.model.functions import PUT, AnyFunction, Function
from multiraft.ranges.model.limits import BYTES_MAX, KEYS_MAX, check_key
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.spans import lower
from multiraft.ranges.model.timing import Timing
from multiraft.ranges.model.tokens import ClientToken, Token
from multiraft.ranges.requests.retry import Retry
from multiraft.values import SCALARS, copied

OVERHEAD_BYTES: Final = 16
"""At most this much is added to a request in an entry."""

Invocation = Sequence[Any]
"""`(function, key, *args)`."""


@attrs.frozen
class Seen:
    """A key's version at some time, from `Database.watch`. The version of a missing key is 0.

    Attributes:
        mark: For a missing key, `Item.mark` at that time. Without it, a key that came and went is unchanged.
    """

    key: bytes
    version: int
    mark: int | None = attrs.field(default=None, eq=False)

    @classmethod
    def of(cls, key: bytes, found: int) -> Seen:
        """Make one from a read-only function's `item.version or -1 - item.mark`."""
        return cls(key, 0, -1 - found) if found < 0 else cls(key, found)

    def encode(self) -> Check:
        return (self.key, self.version) if self.version or self.mark is None else (self.key, 0, self.mark)


@attrs.frozen
class SeenSpan:
    """What a scan found, and the range's mark at that time."""

    key: bytes
    end: bytes | None
    mark: int
    found: Sequence[bytes]

    def encode(self) -> Check:
        return self.key, self.end, self.mark, len(self.found)

    def cut(self, start: bytes, end: bytes | None) -> SeenSpan:
        found = self.found[
            bisect_left(self.found, start) : None if end is None else bisect_left(self.found, end)
        ]
        return SeenSpan(start, lower(end, self.end), self.mark, found)


Read = Seen | SeenSpan


class Request(Routed):
    """Calls that run atomically if the reads are still valid. Its result is the list of their results.

    Attributes:
        body: How it goes into an entry, or to a replica that reads.
        age: The id of its first attempt, once it has had to wait.
        retry: None until it is first rejected.
        is_piece: Part of a transaction's reads. If it spans ranges it goes back to the transaction.
        reply_bytes_max: What the client can receive, if it is a client's read. Otherwise 0.
    """

    __slots__ = ("age", "body", "calls", "is_piece", "reads", "reply_bytes_max", "retry", "token")

    def __init__(
        self,
        calls: Sequence[Call],
        write: bool,
        waiter: Waiter,
        reads: Sequence[Read | Timing] = (),
        token: Token | None = None,
    ) -> None:
        self.calls, self.reads, self.token, self.write, self.waiter = calls, reads, token, write, waiter
        self.alone = self.is_piece = False
        self.stream = self.span = None
        self.age, self.reply_bytes_max = b"", 0
        self.retry: Retry | None = None
        self.body: Any
        if len(calls) == 1 and not reads and token is None:
            call = calls[0]
            key = self.key = call[1]
            if not write:
                self.body, self.size = (calls, (), None), len(key)
            elif call[0] == PUT:
                self.body, self.size = call[1:], len(key) + len(call[2] or b"") + OVERHEAD_BYTES
            else:
                self.body = body_of(calls)
                self.size = len(self.body.data) + OVERHEAD_BYTES
            return
        if (
            write
            and len(calls) == 1
            and not reads
            and type(token) is ClientToken
            and token.anchor == calls[0][1]
        ):
            self.key, self.body = token.anchor, body_of(calls, (), token)
            self.size = len(self.body.data) + OVERHEAD_BYTES
            return
        footprint = keys_of(calls, reads)
        scanned = [key for read in reads if isinstance(read, SeenSpan) for key in read.found]
        check_key_count(len({*footprint.points, *scanned}))
        if token is not None:
            footprint.points[token.anchor] = False
        self.span = footprint.hull()
        self.key = self.span[0]
        checks = [read.encode() for read in reads]
        if write:
            self.body = body_of(calls, checks, token)
            self.size = len(self.body.data) + OVERHEAD_BYTES
        else:
            self.body, self.size = (calls, checks, token and [*token]), sum(map(len, footprint.points))


def keys_of(calls: Sequence[Call], reads: Sequence[Read | Timing]) -> Footprint:
    footprint = Footprint({call[1]: False for call in calls})
    for read in reads:
        if isinstance(read, Seen):
            footprint.points[read.key] = False
        elif isinstance(read, SeenSpan):
            footprint.spans.append((read.key, read.end, False))
    return footprint


def check_key_count(count: int) -> None:
    if count > KEYS_MAX:
        raise TransactionTooLarge(f"a transaction can read or write at most {KEYS_MAX} keys")


def check_size(size: int, limit: int = BYTES_MAX) -> None:
    if size > limit:
        raise TransactionTooLarge(f"a transaction can write at most {limit} bytes")


def checked_seen(seen: Iterable[Seen]) -> list[Seen]:
    """Return watches with plain `bytes` and `int`, as replicas accept them."""
    checked = []
    for each in seen:
        if not (isinstance(each, Seen) and all(isinstance(number, int) for number in each.encode()[1:])):
            raise TypeError(f"expected a result of watch(), not {each!r:.80}")
        mark = None if each.version or each.mark is None else int(each.mark)
        checked.append(Seen(check_key(each.key), int(each.version), mark))
    return checked


def make_call(
    invocation: Invocation, functions: Mapping[str, AnyFunction], lacking: Mapping[str, str]
) -> Call:
    """Check `(function, key, *args)`, and copy the arguments as a replica will see them.

    Args:
        lacking: For each function that some host does not have, that host's address.
    """
    function = invocation[0] if isinstance(invocation, (tuple, list)) and len(invocation) > 1 else None
    if not isinstance(function, Function):
        raise TypeError(f"expected a function declared with @function and a key, not {invocation!r:.100}")
    name = function.name
    if name not in functions:
        raise UnknownFunction(f"function {name!r} is not in the functions given to open_database")
    if name in lacking:
        raise UnknownFunction(f"the host at {lacking[name]} does not have function {name!r}; upgrade it")
    check_key(invocation[1])
    rest = invocation[1:]
    return (name, *(rest if SCALARS.issuperset(map(type, rest)) else map(copied, rest)))
