"""How long a merge holds up the writers of the range that it ends."""

import pytest
import trio

from tests.ranges.simulated_cluster import simulated

BOUNDARIES = [b"b", b"c", b"d"]


@pytest.mark.slow
@simulated
async def test_writers_of_a_merged_group_wait_for_four_heartbeat_intervals_at_most(fleet):
    hosts = await fleet.start(3, BOUNDARIES)
    for group in range(1, len(BOUNDARIES) + 2):
        await fleet.place(group, *hosts)
    written, waits = [], []

    async def write(host, prefix, merged):
        while not merged.is_set():
            key, began = b"%s/%d/%d" % (prefix, host.number, len(written)), trio.current_time()
            await host.server.put(key, b"value")
            waits.append(trio.current_time() - began)
            written.append(key)
            await trio.sleep(0.01)

    for asked, boundary in zip(hosts, BOUNDARIES, strict=True):
        async with trio.open_nursery() as nursery:
            merged = trio.Event()
            for host in hosts:
                nursery.start_soon(write, host, boundary, merged)
            await trio.sleep(0.2)
            await asked.server.cluster.merge(boundary)
            await trio.sleep(0.2)
            merged.set()
    assert await hosts[0].server.get_many(written) == [b"value"] * len(written)
    assert max(waits) <= 4 * hosts[0].config.tick_interval_s
