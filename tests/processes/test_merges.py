"""Groups of host processes that are merged while all hosts write to them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from tests.processes.library import HostError, HostGone, HostProcess, create_groups, host_processes, until

PROGRAM = "tests.processes.merge_host"
RIGHTS = range(2, 6)
SETTINGS = {"election_ticks": 25, "leader_wait_s": 60}

NOT_MERGED = ("MembershipRejected", "GroupMerged", "OutcomeUnknown", "NoLeader")
"""What a merge may end with when a host is killed."""

pytestmark = pytest.mark.slow


class Written:
    """What writers were told."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    async def write(self, host: HostProcess, group: int, seconds: float) -> None:
        try:
            told: dict[str, Any] = await host.call("write", group=group, seconds=seconds)
        except HostGone:
            return
        self.names.update(told["done"])


async def test_a_host_is_killed_while_groups_are_merged(tmp_path: Path) -> None:
    """Nothing acknowledged is lost, whether the merge came about or not."""
    written = Written()
    async with host_processes(tmp_path, program=PROGRAM, **SETTINGS) as hosts:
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
                await trio.sleep((right - 1) * 0.008)
                victim = hosts[1 + right % 2]
                await victim.kill()
                await victim.start(**SETTINGS)

        async def all_there() -> bool:
            found: set[str] = set()
            for group in (1, *RIGHTS):
                try:
                    found.update(await hosts[2].call("query", group=group))
                except HostError as error:
                    if error.name not in ("GroupMerged", "NoLeader"):
                        raise
            return written.names <= found

        await until(all_there, 60)
