"""A host that dies after its durable machines have merged, and before it has deleted the right group."""

import pytest
import trio

from tests.cluster import tenant_fleet
from tests.cluster.tenant_fleet import Lists, start
from tests.ranges.hosts import reshape
from tests.ranges.simulated_cluster import simulated


class DurableLists(Lists):
    """Everything that it applies survives its host."""

    snapshot_on_demand = True

    def __new__(cls, host, group):
        return vars(host).setdefault("stored", {}).setdefault(group, super().__new__(cls))

    def __init__(self, host, group):
        if not vars(self):
            super().__init__(host, group)

    def apply(self, entries):
        self.applied_index = entries[-1].index
        return super().apply(entries)

    def split(self, entry, right):
        super().split(entry, right)
        self.applied_index = right.applied_index = entry.index

    def merge(self, entry, right):
        super().merge(entry, right)
        self.applied_index, right.items = entry.index, {}
        self.host.has_merged.set()


@pytest.mark.parametrize("threads", [1, 2])
@simulated
async def test_no_stale_read_is_answered_by_the_emptied_machine(fleet, monkeypatch, threads):
    monkeypatch.setattr(tenant_fleet, "Lists", DurableLists)
    a, _, c = hosts = await start(fleet, 3, machine_threads=threads)
    for host in hosts:
        host.has_merged = trio.Event()
    await a.node.create_range(b"a", b"z")
    await a.node.propose(b"u", b"u:1")
    await reshape(a.node.split, b"m")
    await trio.sleep(5)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reshape, a.node.merge, b"m")
        await c.has_merged.wait()
        c.stop(power_lost=True)
    c.start()
    while not c.ready:  # noqa: ASYNC110 - the first moment counts
        await trio.sleep(0.0002)
    for _ in range(100):
        assert len(await c.node.query(b"u", b"u", stale=True)) == 1
        await trio.sleep(0.001)
