"""Removals of hosts and recoveries of ranges that would cost data are refused. On simulated hosts."""

import pytest
import trio

from multiraft import HostClosed, MembershipRejected
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import TAGS, present
from multiraft.cluster.model.table import HostState
from tests.cluster.tenant_fleet import isolate, start
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


def export(host, path, to):
    source = host.files.open(path)
    to.files.make_folder("/export")
    to.files.open("/export/saved", create=True).write(0, source.read(0, source.size()))


@simulated
async def test_a_host_is_forgotten_only_once_it_has_neither_a_replica_nor_a_vote(fleet):
    def in_directory():
        return fourth.address in {each.address for each in present(cluster.host.group(DIRECTORY))}

    first, *_, fourth = await start(fleet, 4)
    cluster = first.node
    group = await cluster.create_range(b"a", b"m")
    await fleet.place(group, *fleet.hosts[1:])
    for number, reason in ((1, "itself"), (4, "drain it first")):
        with pytest.raises(MembershipRejected, match=reason):
            await cluster.forget_host(number)
    assert cluster.hosts[4].state is HostState.UP
    fourth.stop(power_lost=True)
    for _ in range(2):
        assert not await cluster.forget_host(4)
        assert (cluster.hosts[4].state, in_directory()) == (HostState.GONE, True)
    await cluster.move(group, [1, 2, 3])
    await until(lambda: not cluster.router.table.carried_by(4))
    assert await cluster.left_on(2) == 2
    assert await cluster.forget_host(4)
    assert (4 in cluster.hosts, in_directory()) == (False, False)


@simulated
async def test_no_second_owner_of_a_range_is_forced_or_restored(fleet):
    *others, spare = await start(fleet, 4)
    group = await spare.node.create_range(b"a", b"m")
    await fleet.place(group, *others)
    await spare.node.propose(b"a", b"a:1")
    for host in others:  # the leader and both followers
        with pytest.raises(MembershipRejected):
            await host.node.host.force_new_group(group)
    path = (await others[0].node.host.group(group).snapshot()).path
    export(others[0], path, spare)
    for id_ in (group, 5):
        with pytest.raises(MembershipRejected, match="both would answer"):
            await spare.node.host.restore_group(id_, snapshot="/export/saved")
    await spare.node.drop_range(b"a")
    with pytest.raises(MembershipRejected, match="was dropped"):
        await spare.node.host.restore_group(group, snapshot="/export/saved")


@pytest.mark.parametrize("ranges", ["explicit", "auto"])
@simulated
async def test_no_group_is_restored_that_the_cluster_would_delete(fleet, ranges):
    (a,) = await start(fleet, 1, ranges)
    if ranges != "explicit":
        await a.node.drop_range(b"")
    group = await a.node.create_range(b"a", b"m")
    export(a, (await a.node.host.group(group).snapshot()).path, a)
    await a.node.drop_range(b"a")
    with pytest.raises(MembershipRejected, match="has no range for the keys"):
        await a.node.host.restore_group(5, snapshot="/export/saved")
    assert list(a.node.host.groups) == [DIRECTORY]
    await a.node.create_range(b"a", b"m")
    assert await a.node.propose(b"a", b"a:1") == 1


@simulated
async def test_a_lost_range_is_restored_on_a_host_whose_table_lacks_it(fleet):
    a, _, lagging, lost = await start(fleet, 4)
    isolate(fleet, lagging)
    await trio.sleep(4)
    group = await a.node.create_range(b"a", b"m")
    await a.node.move(group, [lost.address])
    await until(
        lambda: [each.address for each in a.node.router.table.groups[group].members] == [lost.address]
    )
    await a.node.propose(b"a", b"a:1")
    export(lost, (await lost.node.host.group(group).snapshot()).path, lagging)
    lost.stop(power_lost=True)
    await trio.sleep(5)
    fleet.network.heal()
    assert group not in lagging.node.router.table.groups
    await lagging.node.host.restore_group(group, snapshot="/export/saved")
    await trio.sleep(5)
    assert await a.node.propose(b"a", b"a:2") == 2
    assert a.node.router.table.groups[group].stamp[0] // TAGS == 1, "its epoch outdates the lost replica"


@simulated
async def test_a_restore_that_waits_for_the_directory_ends_with_its_host(fleet):
    async def restore():
        with pytest.raises(HostClosed):
            await c.node.host.restore_group(5, snapshot="/export/saved")

    a, _, c = await start(fleet, 3)
    export(a, (await a.node.host.group(await a.node.create_range(b"a", b"m")).snapshot()).path, c)
    await a.node.drop_range(b"a")
    isolate(fleet, c)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(restore)
            await trio.sleep(1)
            c.node.host._scheduler.close()
