"""What hosts keep of dropped ranges."""

import gc
import random
import sys
from collections import Counter, deque
from functools import cached_property

import pytest
import trio

from multiraft.cluster.model.allocation import Allocation
from multiraft.engine.membership import witnesses
from tests.cluster.tenant_fleet import start
from tests.ranges.simulated_cluster import simulated

TENANTS = 12
COMPUTED = (property, cached_property)


def mentions(groups, earlier):
    """How often the containers of the engine's objects name these groups, by attribute."""
    gc.collect()
    found, skipped = Counter(), {*map(id, earlier)}
    for owner in (each for each in gc.get_objects() if id(each) not in skipped):
        module = str(type(owner).__module__)
        if not module.startswith("multiraft.") or module.startswith("multiraft.testing."):
            continue
        for name in dir(owner):
            if name.startswith("__") or isinstance(getattr(type(owner), name, None), COMPUTED):
                continue
            if isinstance(held := getattr(owner, name, None), (dict, set, list, deque)):
                items = [*held, *held.values()] if isinstance(held, dict) else held
                flat = (each for item in items for each in (item if isinstance(item, tuple) else [item]))
                found[type(owner).__name__, name] += sum(type(id_) is int and id_ in groups for id_ in flat)
    return +found


@pytest.mark.parametrize(("count", "threads"), [(1, 1), (4, 4)])
@simulated
async def test_only_the_table_remembers_dropped_ranges(fleet, monkeypatch, count, threads):
    monkeypatch.setattr(witnesses, "RECALLED_MAX", 1)
    earlier = gc.get_objects()  # what other tests have left may name the same ids
    hosts, groups = await start(fleet, count, machine_threads=threads), set()
    await hosts[0].node.create_range(b"live", b"live\0")
    for key in (b"%d" % number for number in range(TENANTS)):
        groups.add(await hosts[0].node.create_range(key, key + b"\0"))
        for host in hosts:
            await host.node.propose(key, b"k:1", idempotency_key="once")
            await host.node.query(key, b"k")
            await host.node.query(b"live", b"k")
        await hosts[-1].node.drop_range(key)
    await trio.sleep(60)  # load averages decay
    assert mentions(groups, earlier) == {("Witnesses", "_recalled"): min(count, 3)}
    for host in hosts:
        assert host.node.router.table.allocation.dropped == groups
        assert host.node.router.ranges.cached(b"live")


def test_a_dropped_id_takes_less_than_nine_bytes():
    ids, allocation = random.Random(1).sample(range(2**63 - 1), 2000), Allocation()
    before = allocation.copy()
    for each in ids[:1000] * 2:
        allocation.dropped.add(each)
    assert [each for each in (*ids, -1, 2**64, None) if each in allocation.dropped] == ids[:1000]
    assert allocation.encoded()[3] == sorted(ids[:1000])
    assert Allocation.decoded(allocation.encoded()) == allocation != before
    assert sys.getsizeof(allocation.dropped._ids) < 9000
