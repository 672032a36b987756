"""Durable state machines survive kills and power cuts: what was acknowledged counts, and counts once."""

from __future__ import annotations

import json
import random
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.processes.accounts_host import WAYS, lose_power
from tests.processes.library import HostGone, HostProcess, host_processes

pytestmark = pytest.mark.slow

PROGRAM = "tests.processes.accounts_host"
GROUPS = range(1, 9)
LIVES = 4
WRITES = 200
"""In each life, all groups together."""


class Payments:
    """Each goes to an account of its own, so that whatever counts twice shows."""

    def __init__(self, host: HostProcess) -> None:
        self._host = host
        self._names = count()
        self.acknowledged: dict[int, set[str]] = {group: set() for group in GROUPS}
        self.total = 0

    async def make(self, group: int) -> None:
        """Until the host dies."""
        while True:
            name = f"{group}-{next(self._names)}"
            try:
                await self._host.call("propose", group=group, data=json.dumps([name, 1]))
            except HostGone:
                return
            self.acknowledged[group].add(name)
            self.total += 1

    async def check(self) -> None:
        for group in GROUPS:
            balances: dict[str, int] = await self._host.call("query", group=group)
            assert self.acknowledged[group] <= balances.keys(), "an acknowledged payment is gone"
            assert set(balances.values()) <= {1}, "a payment counts twice"


@pytest.mark.parametrize("way", WAYS)
async def test_durable_machines_survive_kills_and_power_cuts(tmp_path: Path, way: str) -> None:
    """The host is killed among writes; every other time nothing is left of its state but what was synced."""
    settings: dict[str, Any] = {
        "cluster_id": way,
        "leader_wait_s": 60,
        "snapshot_interval_entries": 20,
        "snapshot_keep_entries": 0,
    }
    source = random.Random(way)
    async with host_processes(tmp_path, count=1, program=PROGRAM, **settings) as (host,):
        payments = Payments(host)
        for life in range(LIVES):
            members = [host.address]
            await host.call("create", groups=list(GROUPS), members=members)
            await payments.check()
            enough = payments.total + source.randrange(WRITES // 2, WRITES)
            async with trio.open_nursery() as nursery:
                for group in GROUPS:
                    nursery.start_soon(payments.make, group)
                    nursery.start_soon(payments.make, group)
                while payments.total < enough:  # noqa: ASYNC110 - the answers of another process
                    await trio.sleep(0.002)
                # From the first power cut on, the log alone must not be enough.
                while life and await host.call("first", group=1) <= 20:  # noqa: ASYNC110 - as above
                    await trio.sleep(0.02)
                await host.kill()
            if life % 2:
                lose_power(host.data_dir)
            await host.start(**settings)
        await payments.check()
        assert await host.call("first", group=1) > 20, "the log was compacted, so the state was needed"
        assert "is stopped" not in host.log
