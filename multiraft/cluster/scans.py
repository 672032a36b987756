"""`Cluster.scan`, on a host and in a client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self

import attrs

from multiraft.cluster.model.arguments import check_bytes
from multiraft.cluster.routing.wire import plain
from multiraft.errors import RangeChanged


@attrs.frozen
class Part:
    """One range's answer to `Cluster.scan`."""

    start: bytes
    end: bytes | None
    """The exclusive end, or None for the last range."""
    answer: Any
    """The query result. With a fixed request, that of the whole range."""


class Parts:
    """A cancelled or failed step can be repeated. The callables reach `ask_range` and `probable_end`."""

    def __init__(
        self,
        ask: Callable[[bytes, Any], Awaitable[Sequence[Any]]],
        guess: Callable[[bytes], Awaitable[bytes | None]],
        start: bytes,
        end: bytes | None,
        request: Any,
    ) -> None:
        check_bytes(start)
        if end is not None:
            check_bytes(end)
        self._ask, self._guess, self._end = ask, guess, end
        self._request = request if callable(request) else plain(request)
        self._at: bytes | None = start
        self._answered = b""
        """Where the last part has ended."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Part:
        while (at := self._at) is not None and (self._end is None or at < self._end):
            if callable(self._request):
                end, *found = await self._ask_within(at, _lower(self._end, await self._guess(at)))
            else:
                end, *found = await self._ask(at, self._request)
                if found[1:] and found[1] < self._answered:
                    why = (
                        f"the range of key {at!r} was merged with one that has answered: scan again, or give "
                        "a function that makes the request from each part's bounds"
                    )
                    raise RangeChanged(why, found[2], None)
            self._at = end
            if found:
                self._answered = end or b""
                return Part(at, _lower(self._end, end), found[0])
        raise StopAsyncIteration

    async def _ask_within(self, start: bytes, end: bytes | None) -> Sequence[Any]:
        """An answer counts only if its range had all the keys that the request was made for."""
        while True:
            actual, *found = await self._ask(start, plain(self._request(start, end)))
            if not found:
                return [actual]
            if _lower(end, actual) == end:
                return [end, *found]
            end = actual

    async def aclose(self) -> None:
        self._at = None


def _lower(one: bytes | None, other: bytes | None) -> bytes | None:
    return other if one is None or (other is not None and other < one) else one
