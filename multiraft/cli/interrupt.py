"""Running async commands so that a signal ends them in order: nothing is left behind."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from multiraft.cli.exits import Interrupted
from multiraft.runtime.exception_groups import ungrouped

T = TypeVar("T")

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run_async(main: Callable[[], Awaitable[T]]) -> T:
    """Run `main` under trio. SIGINT, SIGTERM and SIGHUP cancel it, and its `finally`s still run.

    Raises:
        Interrupted: One of them came.
        BaseException: Whatever `main` raised, bare.
    """
    with ungrouped():
        result, number = trio.run(_run, main)
    if number is not None:
        raise Interrupted(number)
    return result[0]


async def _run(main: Callable[[], Awaitable[T]]) -> tuple[list[T], int | None]:
    """What `main` returned, if it did, and the signal that ended it, if one did."""
    caught: list[int] = []
    results: list[T] = []
    with trio.open_signal_receiver(*SIGNALS) as signals:
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                async for number in signals:
                    caught.append(number)
                    nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            results.append(await main())
            nursery.cancel_scope.cancel()
    return results, caught[0] if caught and not results else None
