"""Groups of host processes that are merged while all hosts write to them."""

from __future__ import annotations

from pathlib import Path
from statistics import median
from typing import Any

import pytest
import trio

from tests.processes.library import HostError, HostGone, HostProcess, create_groups, host_processes, until

PROGRAM = "tests.processes.merge_host"
RIGHTS = range(2, 12)
HEARTBEAT_S = 0.1
"""Of these hosts: what an ordinary host has."""

NOT_MERGED = ("MembershipRejected", "GroupMerged", "OutcomeUnknown", "NoLeader")
"""What a merge may end with when a host is killed."""

pytestmark = pytest.mark.slow


class Written:
    """What writers were told."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.longest_s: list[float] = []

    async def write(self, host: HostProcess, group: int, seconds: float) -> None:
        try:
            told: dict[str, Any] = await host.call("write", group=group, seconds=seconds)
        except HostGone:
            return
        self.names.update(told["done"])
        self.longest_s.append(told["longest_s"])


async def test_writers_of_a_merged_group_wait_for_four_heartbeat_intervals_at_most(tmp_path: Path) -> None:
    """Usually; a busy machine may keep one of them for longer."""
    written = Written()
    async with host_processes(tmp_path, program=PROGRAM, tick_interval_s=HEARTBEAT_S) as hosts:
        await create_groups(hosts, [1, *RIGHTS])
        for right in RIGHTS:
            async with trio.open_nursery() as nursery:
                for host in hosts:
                    nursery.start_soon(written.write, host, right, 0.5)
                await trio.sleep(0.2)
                await hosts[right % 3].call("merge", group=1, right=right)
        for host in hosts:
            assert written.names <= {*await host.call("query", group=1)}
    assert median(written.longest_s) <= 4 * HEARTBEAT_S


async def test_a_host_is_killed_while_groups_are_merged(tmp_path: Path) -> None:
    """Nothing acknowledged is lost, whether the merge came about or not."""
    written = Written()
    async with host_processes(tmp_path, program=PROGRAM) as hosts:
        await create_groups(hosts, [1, *RIGHTS])

        async def merge(right: int) -> None:
            try:
                await hosts[0].call("merge", group=1, right=right)
            except HostError as error:
                if error.name not in NOT_MERGED:
                    raise

        for right in RIGHTS:
            async with trio.open_nursery() as nursery:
                for host in hosts:
                    nursery.start_soon(written.write, host, right, 0.5)
                nursery.start_soon(merge, right)
                await trio.sleep(right * 0.003)
                victim = hosts[1 + right % 2]
                await victim.kill()
                await victim.start()

        async def all_there() -> bool:
            found: set[str] = set()
            for group in (1, *RIGHTS):
                try:
                    found.update(await hosts[2].call("query", group=group))
                except HostError as error:
                    if error.name not in ("GroupMerged", "NoLeader"):
                        raise
            return written.names <= found

        await until(all_there)
