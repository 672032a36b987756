"""What leaves without waiting for answers: counted in round trips, on links that are really slow.

Three processes, each behind a proxy. One round trip between two of them is twice the delay of the
proxies: an append through the follower's, its acknowledgement through the leader's.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.processes.library import create_groups, leader_first, proxied_processes

pytestmark = pytest.mark.slow  # links that are slow on purpose

GROUP = 7
DELAYS_S = (0.05, 0.2, 0.6)
"""What a slow machine adds counts for fewer round trips on a slower link. A small window's cost does not."""
SETTINGS: dict[str, Any] = {
    "program": "tests.processes.work_host",
    "tick_interval_s": 0.05,
    "election_ticks": 600,
    "leader_wait_s": 120.0,
}

PAYLOAD_BYTES = 900
MESSAGE_BYTES = 1024
"""Each entry goes in an append of its own."""


async def round_trips(
    enough: float, folder: Path, count: int, size: int = PAYLOAD_BYTES, **settings: Any
) -> float:
    """How many it takes until so many payloads, proposed at once, are acknowledged.

    Tries slower links until that is fewer than `enough`.
    """
    for delay_s in DELAYS_S:
        (place := folder / str(delay_s)).mkdir()
        async with proxied_processes(place, delay_s=delay_s, **SETTINGS, **settings) as (hosts, _):
            await create_groups(hosts, [GROUP])
            leader, *_ = await leader_first(hosts, GROUP)
            await leader.call("write", group=GROUP, count=1, bytes=1)
            rounds = await leader.call("write", group=GROUP, count=count, bytes=size) / (2 * delay_s)
        if rounds < enough:
            break
    return rounds


async def test_hundreds_of_appends_are_under_way_before_the_first_answer(tmp_path: Path) -> None:
    """250 messages in a few round trips; one at a time they would take 250."""
    rounds = await round_trips(12, tmp_path, 250, max_message_bytes=MESSAGE_BYTES)
    assert rounds < 12, f"{250 / rounds:.0f} entries per round trip"


@pytest.mark.parametrize("window", [1, 8])
async def test_the_window_in_messages_is_what_a_round_trip_carries(tmp_path: Path, window: int) -> None:
    """The other side of the same measure: it would show if sends waited for answers."""
    count = 6 * window
    rounds = await round_trips(
        16, tmp_path, count, max_message_bytes=MESSAGE_BYTES, max_inflight_messages=window
    )
    assert rounds > count / window - 1, "more was under way than the window allows"
    assert rounds < 16


async def test_the_links_own_windows_do_not_slow_bulk_data_down(tmp_path: Path) -> None:
    """8 MiB in a few round trips: HTTP/2 must not stop after its first 64 KiB of each."""
    rounds = await round_trips(30, tmp_path, 64, 128 << 10)
    assert rounds < 30, f"{8192 / rounds:.0f} KiB per round trip"


async def test_proposals_of_a_follower_do_not_wait_for_each_other(tmp_path: Path) -> None:
    """Each forwarded by itself, a moment after the one before: all under way at the same time."""
    for delay_s in DELAYS_S:
        (place := tmp_path / str(delay_s)).mkdir()
        async with proxied_processes(place, delay_s=delay_s, **SETTINGS) as (hosts, _):
            await create_groups(hosts, [GROUP])
            _, follower, _ = await leader_first(hosts, GROUP)
            await follower.call("write", group=GROUP, count=1, bytes=1)
            found = await follower.call("trickle", group=GROUP, count=100, every_s=delay_s / 25)
        rounds, runs = found["seconds"] / (2 * delay_s), found["runs"]
        if runs > 30 and rounds < runs / 3:  # they went one by one, and together
            return
    pytest.fail(f"{rounds:.1f} round trips for {runs} messages")
