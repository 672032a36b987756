"""The nursery of a run's tasks, which are cancelled at its end."""

from contextlib import asynccontextmanager

import trio
from trio.testing import wait_all_tasks_blocked


@asynccontextmanager
async def open_run(world):
    """A shielded cleanup ends by its timeout, so the clock must go on after the last event."""

    async def pass_time():
        while True:
            await wait_all_tasks_blocked()
            world.now += 1

    async with trio.open_nursery() as clock:
        async with trio.open_nursery() as nursery:
            try:
                yield nursery
            finally:
                clock.start_soon(pass_time)
            nursery.cancel_scope.cancel()
        clock.cancel_scope.cancel()
