"""Iterates over the pages of a scan, in either direction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from multiraft.ranges.model.item import Pair
from multiraft.ranges.model.pages import PAGE_ITEMS, Page, rest_of

ReadPage = Callable[[bytes, bytes | None, int], Awaitable[Page]]


class Scan:
    """Not a generator, so that leaving the loop early needs no cleanup."""

    def __init__(
        self, read: ReadPage, start: bytes, end: bytes | None, reverse: bool, limit: int | None
    ) -> None:
        self._read, self._reverse = read, reverse
        self._span = (start, end) if end is None or start < end else None
        self._left = 1 << 63 if limit is None else limit
        self._items: list[Pair] = []

    def __aiter__(self) -> Scan:
        return self

    async def __anext__(self) -> Pair:
        while not self._items:
            if (span := self._span) is None or self._left <= 0:
                raise StopAsyncIteration
            page = await self._read(*span, min(self._left, PAGE_ITEMS))
            if span is self._span:  # else it was closed, or another task has read the page
                self._items, self._span = page.items[::-1], rest_of(span, page, self._reverse)
                self._left -= len(page.items)
        return self._items.pop()

    def take(self) -> list[Pair]:
        """Return the rest of the current page without waiting."""
        items, self._items = self._items, []
        return items[::-1]

    async def aclose(self) -> None:
        self._items, self._span = [], None
