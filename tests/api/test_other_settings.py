"""Hosts that are set differently, and settings that are changed host by host."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from multiraft import Host, HostConfig, Member, OutcomeUnknown, ProposalTooLarge, ReadMode, open_host
from multiraft.cli.ports import free_ports
from tests.api.programs import PATIENCE_S, Ledger, change, host_config, until

pytestmark = pytest.mark.slow  # real sockets, files and elections

MIB = 1 << 20


class Trio:
    """Three hosts that carry group 7, each started and stopped by itself."""

    def __init__(self, folder: Path) -> None:
        self.listens = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.members = [Member(number, listen) for number, listen in enumerate(self.listens, start=1)]
        self._folder = folder

    def config(self, place: int, **settings: Any) -> HostConfig:
        return host_config(self._folder, "abc"[place], listen=self.listens[place], **settings)

    @asynccontextmanager
    async def open(self, place: int, **settings: Any) -> AsyncIterator[Host]:
        async with open_host(self.config(place, **settings), machines=lambda _: Ledger()) as host:
            if 7 not in host.groups:
                await host.create_group(7, members=self.members)
            yield host


async def writes_and_reads(hosts: Sequence[Host], name: str) -> None:
    """Each proposes, and each sees it."""
    with trio.fail_after(PATIENCE_S):
        for host in hosts:
            acknowledged = False
            while not acknowledged:
                with suppress(OutcomeUnknown):  # perhaps a snapshot brought it
                    await host.group(7).propose(change(**{name: 1}))
                    acknowledged = True
        for host in hosts:
            seen = await host.group(7).query(name)
            assert isinstance(seen, int)
            assert seen >= len(hosts)


async def test_in_each_group_the_smallest_limit_of_its_hosts_counts(tmp_path: Path) -> None:
    """A value that others are not to take is refused at once, and nothing else is held up."""
    cluster = Trio(tmp_path)
    large = change(**{"x" * 3 * MIB: 1})
    async with (
        cluster.open(0, max_proposal_bytes=8 * MIB) as a,
        cluster.open(1, max_proposal_bytes=2 * MIB) as b,
        cluster.open(2) as c,
    ):
        await writes_and_reads([a, b, c], "before")
        await until(lambda: a.group(7).largest_proposal == b.group(7).largest_proposal == MIB)
        for host in (a, b, c):
            with pytest.raises(ProposalTooLarge) as refused:
                await host.group(7).propose(large)
            assert refused.value.limit == MIB
        alone = await a.create_group(8)
        with trio.fail_after(PATIENCE_S):
            await alone.propose(large)
        await writes_and_reads([a, b, c], "after")


async def test_what_is_in_a_log_gets_to_everybody_whatever_the_limits_say_now(tmp_path: Path) -> None:
    """C was away when large values were written; before it is back all hosts are told to take small ones."""
    cluster = Trio(tmp_path)
    roomy = {"max_proposal_bytes": 8 * MIB, "max_message_bytes": 8 * MIB, "election_ticks": 10}
    large = "x" * 5 * MIB
    async with cluster.open(0, **roomy) as a, cluster.open(1, **roomy) as b:
        with trio.fail_after(PATIENCE_S):
            await a.group(7).propose(change(ann=1))
            await b.group(7).propose(change(**{large: 1}))
            await a.group(7).propose(change(ann=1))
    tight = {
        "max_proposal_bytes": 1000,
        "max_message_bytes": 1024,
        "max_apply_bytes": 1024,
        "max_inflight_bytes": 1024,
        "max_uncommitted_bytes": 1024,
        "segment_bytes": 1 << 16,
    }
    async with cluster.open(0, **tight) as a, cluster.open(1, **tight) as b, cluster.open(2, **tight) as c:
        with trio.fail_after(PATIENCE_S):
            assert await c.group(7).query(large) == 1
            assert await c.group(7).query("ann") == 2
            for host in (a, b, c):
                await host.group(7).propose(change(ann=1))
            with pytest.raises(ProposalTooLarge):
                await a.group(7).propose(change(**{large: 1}))


OTHER: dict[str, Any] = {
    "tick_interval_s": 0.01,
    "election_ticks": 40,
    "heartbeat_ticks": 10,
    "pre_vote": False,
    "read_mode": ReadMode.LEASE,
    "max_message_bytes": 1024,
    "max_apply_bytes": 1024,
    "max_inflight_messages": 1,
    "max_inflight_bytes": 1024,
    "max_uncommitted_bytes": 1024,
    "max_proposal_bytes": 200,
    "snapshot_interval_entries": 3,
    "snapshot_keep_entries": 0,
    "max_snapshot_files": 0,
    "segment_bytes": 1 << 16,
    "max_log_bytes": 1 << 18,
    "cache_bytes": 0,
}
"""Than host_config has, and the defaults."""


class Running:
    """A host in a task of its own, so that it can be closed before those that were opened after it."""

    def __init__(self, cluster: Trio, place: int) -> None:
        self._cluster = cluster
        self._place = place
        self._stop = trio.Event()
        self._stopped = trio.Event()

    async def start(self, nursery: trio.Nursery, **settings: Any) -> Host:
        self._stop, self._stopped = trio.Event(), trio.Event()
        host: Host = await nursery.start(self._run, settings)
        return host

    async def _run(self, settings: dict[str, Any], task_status: trio.TaskStatus[Host]) -> None:
        async with self._cluster.open(self._place, **settings) as host:
            task_status.started(host)
            await self._stop.wait()
        self._stopped.set()

    async def close(self) -> None:
        self._stop.set()
        await self._stopped.wait()


@pytest.mark.release
async def test_settings_change_host_by_host_there_and_back(tmp_path: Path) -> None:
    """No group is left behind, whichever hosts have the new ones already."""
    cluster = Trio(tmp_path)
    running = [Running(cluster, place) for place in range(3)]
    async with trio.open_nursery() as nursery:
        hosts = [await each.start(nursery) for each in running]
        await writes_and_reads(hosts, "as ever")
        without = {**OTHER, "check_quorum": False, "read_mode": ReadMode.QUORUM}
        for turn, settings in enumerate((OTHER, without, {})):
            for place, each in enumerate(running):
                await each.close()
                hosts[place] = await each.start(nursery, **settings)
                await writes_and_reads(hosts, f"{turn}/{place}")
        for each in running:
            await each.close()
