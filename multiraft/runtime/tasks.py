"""Runs one job for many items concurrently."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from itertools import chain, islice
from math import inf
from typing import TypeVar

import trio

T = TypeVar("T")


async def run_each(
    job: Callable[[T], Awaitable[object]],
    items: Iterable[T],
    timeout_s: float = inf,
    *,
    at_once: int | None = None,
) -> None:
    """Return when all jobs have ended, or cancel them after `timeout_s`. Errors leave as from a nursery."""
    left = iter(items)

    async def work(first: T) -> None:
        for item in chain([first], left):
            await job(item)

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for item in islice(left, at_once):
                nursery.start_soon(work, item)
