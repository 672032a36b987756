"""Limits how many ranges one request uses at once, because the size of an answer is not known in advance."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from multiraft.ranges.requests.tasks import gather

A = TypeVar("A")

FIRST_CALLS: Final = 32
GROWTH: Final = 4
ROUND_BYTES: Final = 16 << 20


async def paced(run: Callable[[A], Awaitable[int]], parts: Sequence[tuple[A, int]]) -> None:
    """`gather` in rounds that grow while the answers are small. A round has at least one part.

    Args:
        run: Returns the size of the answer.
        parts: Each with its number of calls. Those with none do not count.
    """
    room, at = FIRST_CALLS, 0
    while at < len(parts):
        some, calls = [], 0
        while at < len(parts) and (not calls or calls + parts[at][1] <= room):
            some.append(parts[at][0])
            calls, at = calls + parts[at][1], at + 1
        size = sum(await gather(run, some))
        room = min(GROWTH * max(room, calls), ROUND_BYTES * calls // max(size, 1))
