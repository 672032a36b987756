"""Writes in flight count against the free disk space."""

import pytest

from multiraft import StorageFull, open_host
from tests.api.programs import Ledger, change, host_config, until
from tests.api.test_full_disk import SmallDisk


async def test_a_burst_larger_than_the_free_space_is_refused(tmp_path):
    files = SmallDisk()
    config = host_config(tmp_path, "a", segment_bytes=1 << 20)
    async with open_host(config, lambda _g: Ledger(), files=files) as host:
        group = await host.create_group(7)
        await until(lambda: host._store.reserve.held)
        files.free = 70 << 20  # above the threshold for refusing all writes
        await until(lambda: host.statistics().scheduler.disk_free_bytes == files.free)
        with pytest.raises(StorageFull, match="in flight"):
            await group.propose_many([change(ann=1).ljust(1 << 19)] * 80)
        await group.propose(change(ann=1))
