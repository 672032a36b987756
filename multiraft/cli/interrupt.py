"""Running async commands so that a signal ends them in order: nothing is left behind."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import trio

from multiraft.cli.exits import Interrupted
from multiraft.runtime.exception_groups import ungrouped

T = TypeVar("T")

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
REPEAT_S = 0.5
"""Signals that follow the first one sooner are the same request: `timeout` sends each twice."""

_cleanups: set[trio.CancelScope] = set()


@contextmanager
def cleaning_up() -> Iterator[trio.CancelScope]:
    """Shield long work from the signal that ends the command. A further signal cancels it."""
    with trio.CancelScope(shield=True) as scope:
        _cleanups.add(scope)
        try:
            yield scope
        finally:
            _cleanups.discard(scope)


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
    working, watching = trio.CancelScope(), trio.CancelScope()
    with trio.open_signal_receiver(*SIGNALS) as signals:
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                with watching:
                    caught.append(await anext(signals))
                    working.cancel()
                    repeats_from = trio.current_time() + REPEAT_S
                    async for _ in signals:
                        for scope in _cleanups if trio.current_time() > repeats_from else ():
                            scope.cancel()

            nursery.start_soon(watch)
            try:
                with working:
                    results.append(await main())
            finally:
                watching.cancel()
    return results, caught[0] if caught and not results else None
