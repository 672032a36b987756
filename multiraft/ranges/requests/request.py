"""Requests on the calling host: what a caller asked for, checked and encoded."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from multiraft.cluster.routing.batching import Routed, Waiter
from multiraft.ranges.model.calls import (
    OVERHEAD_BYTES,
    Read,
    ReadBody,
    Seen,
    SeenSpan,
    check_key_count,
    first_key,
)
from multiraft.ranges.model.commands import (
    Call,
    body_of,
)
from multiraft.ranges.model.functions import PUT
from multiraft.ranges.model.limits import LEASE
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.timing import Timing
from multiraft.ranges.model.tokens import ClientToken, Token
from multiraft.ranges.requests.retry import Retry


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
        self.alone = self.is_piece = self.urgent = False
        self.stream = self.span = self.ticket = None
        self.age, self.reply_bytes_max = b"", 0
        self.retry: Retry | None = None
        self.body: Any
        if len(calls) == 1 and not reads and token is None:
            call = calls[0]
            key = self.key = call[1]
            if not write:
                self.body, self.size = ReadBody(calls, (), None), len(key)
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
            and token.anchor == first_key(calls)
        ):
            self.key, self.body = token.anchor, body_of(calls, (), token)
            self.size = len(self.body.data) + OVERHEAD_BYTES
            return
        # Without calls it settles an earlier request. A lock's requests end with its lease key.
        self.urgent = not calls or calls[-1][1].endswith(LEASE)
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
            self.body, self.size = ReadBody(calls, checks, token), sum(map(len, footprint.points))


def keys_of(calls: Sequence[Call], reads: Sequence[Read | Timing]) -> Footprint:
    footprint = Footprint({call[1]: False for call in calls})
    for read in reads:
        if isinstance(read, Seen):
            footprint.points[read.key] = False
        elif isinstance(read, SeenSpan):
            footprint.spans.append((read.key, read.end, False))
    return footprint
