"""Drops while a table lags behind the ranges: the directory's, or that of a host which answers."""

from copy import deepcopy

import pytest
import trio

from multiraft import MembershipRejected, NoLeader
from tests.cluster.tenant_fleet import isolate, start
from tests.ranges.hosts import reshape, until
from tests.ranges.simulated_cluster import simulated


def hold_reports(hosts, *groups):
    for host in hosts:
        host.node.reconciler._busy.update(groups)


@pytest.mark.slow
@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("is_sealed", [False, True])
@simulated
async def test_no_drop_frees_half_of_a_merged_range(fleet, force, is_sealed):
    """The drop of the whole would later delete a range that was created in that half."""
    a, *_ = hosts = await start(fleet, 3)
    left, right = await a.node.create_range(b"a", b"m"), await a.node.create_range(b"m", b"z")
    await trio.sleep(3)
    hold_reports(hosts, left, right)
    await reshape(a.node.host.group(left).merge, right)
    await trio.sleep(1)
    if is_sealed:
        await a.node.host.group(left).seal()  # as by a drop whose caller died
    with pytest.raises(MembershipRejected, match="no range starts at b'm'"):
        await a.node.drop_range(b"m", force=force)
    assert a.node.router.table.find(b"n") is not None


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [False, True])
@simulated
async def test_a_dropped_range_refuses_no_drop_of_a_later_one_inside_it(fleet, is_sealed):
    a, _, lagging, lost = await start(fleet, 4)
    old = await a.node.create_range(b"a", b"m")
    await fleet.place(old, lagging)
    await trio.sleep(3)
    hold_reports([lagging], old)
    router = lagging.node.router
    router.__class__ = type("Lagging", (type(router),), {"table": deepcopy(router.table)})
    if not is_sealed:
        isolate(fleet, lagging)
        await trio.sleep(3)
    await a.node.drop_range(b"a", force=not is_sealed)

    isolate(fleet, lagging)
    await trio.sleep(3)
    new = await a.node.create_range(b"k", None)
    await a.node.move(new, [lost.address])
    await until(lambda: [each.address for each in a.node.router.table.groups[new].members] == [lost.address])
    fleet.network.heal()
    await trio.sleep(3)
    lost.stop(power_lost=False)  # now only the old range answers for the key
    await trio.sleep(3)

    with pytest.raises(NoLeader):
        await a.node.drop_range(b"k")
    await a.node.drop_range(b"k", force=True)
    assert a.node.router.table.is_dropped(new)
