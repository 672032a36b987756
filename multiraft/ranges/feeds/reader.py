"""A change feed as its reader sees it."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Any, Final

import cbor2
import trio

from multiraft.cluster.bootstrap.identity import cluster_of
from multiraft.ranges.feeds import cursors
from multiraft.ranges.feeds.change import Change, ChangePage
from multiraft.ranges.feeds.cursors import Cursor, Piece, has_reached
from multiraft.ranges.feeds.service import Feeds
from multiraft.ranges.model.spans import Span
from multiraft.ranges.requests.tasks import gather

RANGES_PER_PAGE: Final = 8
PROGRESS_S: Final = 5.0
"""The shortest time before a page that only has a newer cursor."""


class Feed:
    """Not a generator: leaving the loop needs no cleanup, and a cancelled or failed step can be repeated.

    Each span of the feed is in `_unread`, in `_idle` or in a long poll, until `follow=False` ends it.
    """

    def __init__(
        self, feeds: Feeds, start: bytes, end: bytes | None, after: bytes | None, follow: bool
    ) -> None:
        self._feeds, self._span, self._follow = feeds, (start, end), follow
        self._cluster = cluster_of(feeds.router.host)
        self._cursor = Cursor(None) if after is None else cursors.decode(after, self._cluster, start, end)
        self._unread = deque[tuple[Span, int]]((span, 0) for span in feeds.by_range(start, end))
        """With the position at which `follow=False` ends; 0 until a barrier has found it."""
        self._idle: list[Span] = []
        self._reported = self._cursor.pieces(start, end) if follow else []
        self._report_at = trio.current_time() + PROGRESS_S
        self._woken = trio.Event()
        self._busy = self._closed = False

    def memory_bytes(self) -> int:
        """An estimate. The encoded cursor is compressed, so its length is no guide."""
        pieces = self._cursor.pieces(b"", None)
        return 512 * len(pieces) + len(cbor2.dumps(pieces))

    def __aiter__(self) -> Feed:
        return self

    async def aclose(self) -> None:
        self._closed = True
        self._woken.set()

    async def __anext__(self) -> ChangePage:
        if self._busy:
            raise trio.BusyResourceError("another task is reading this feed")
        self._busy = True
        try:
            changes = await self._next_changes()
        finally:
            self._busy = False
        self._reported, self._report_at = self._cursor.pieces(*self._span), trio.current_time() + PROGRESS_S
        return ChangePage(changes, cursors.encode(self._cluster, self._reported))

    async def _next_changes(self) -> list[Change]:
        await trio.lowlevel.checkpoint_if_cancelled()
        is_urgent = not self._follow or not has_reached(self._reported)
        while not self._closed:
            self._feeds.tasks.check_open()
            while self._idle:
                self._feeds.watch(self._cursor.pieces(*self._idle.pop()), self._watched)
            if (is_urgent and not self._unread) or trio.current_time() >= self._report_at:
                if self._cursor.pieces(*self._span) != self._reported:
                    return []
                self._report_at = trio.current_time() + PROGRESS_S
            if self._unread:
                if changes := await self._read():
                    return changes
            elif self._follow:
                self._woken = trio.Event()
                await self._woken.wait()
            else:
                break
        raise StopAsyncIteration

    def _watched(self, should_read: bool, pieces: list[Piece]) -> None:
        self._cursor.update(pieces)
        span = pieces[0][0], pieces[-1][1]
        if should_read:
            self._unread.append((span, 0))
        else:
            self._idle.append(span)
        self._woken.set()

    async def _read(self) -> list[Change]:
        async def ask(unread: tuple[Span, int]) -> tuple[list[Piece], list[Any], int]:
            span, goal = unread
            return await self._feeds.read(self._cursor.pieces(*span), barrier=not (self._follow or goal))

        changes: list[Change] = []
        async with self._feeds.reading.hold(self._feeds.router.ranges.find(self._unread[0][0][0]).group):
            answers = await gather(ask, [*islice(self._unread, RANGES_PER_PAGE)])
        # The cursor moves only after the last await, or a cancellation would lose these changes.
        for pieces, found, present in answers:
            ((start, end), goal), covered = self._unread.popleft(), pieces[-1][1]
            self._cursor.update(pieces)
            changes += [Change(key, *cbor2.loads(change)) for key, change in found]
            if covered is not None and covered != end:
                self._unread.append(((covered, end), goal))
            if not has_reached(pieces, goal or present):
                self._unread.append(((start, covered), goal or present))
            elif self._follow:
                self._idle.append((start, covered))
        return changes
