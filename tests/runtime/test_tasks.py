"""`run_each` runs jobs concurrently, within its bounds."""

import pytest
import trio

from multiraft.runtime.tasks import run_each


@pytest.mark.parametrize(
    ("bounds", "ends"),
    [
        ({}, [(1, 1), (2, 2), (3, 3)]),
        ({"at_once": 2}, [(1, 1), (3, 3), (2, 3)]),
        ({"at_once": 1}, [(3, 3), (1, 4), (2, 6)]),
        ({"timeout_s": 2.5}, [(1, 1), (2, 2)]),
    ],
)
async def test_jobs_start_in_order_and_end_within_the_bounds(autojump_clock, bounds, ends):
    found = set()

    async def job(seconds):
        await trio.sleep(seconds)
        found.add((seconds, autojump_clock.current_time()))

    await run_each(job, [3, 1, 2], **bounds)
    assert found == {*ends}
