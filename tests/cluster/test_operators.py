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
    while await cluster.left_on(4):  # noqa: ASYNC110 - until another host has its vote
        await trio.sleep(0.5)
    assert await cluster.forget_host(4)
    assert (4 in cluster.hosts, in_directory()) == (False, False)


def directory_config(host):
    return host.node.host.group(DIRECTORY).raft.tracker.config


async def until_joint(host):
    with trio.fail_after(30):
        while not directory_config(host).outgoing:  # noqa: ASYNC110
            await trio.sleep(0.0005)


async def voters_and_learners(fleet, count):
    first, *others = await start(fleet, count)
    await until(lambda: len(directory_config(first).incoming) == (5 if count >= 5 else 3))
    await trio.sleep(1)
    voters = directory_config(first).incoming
    voting = [each for each in others if each.node.host.group(DIRECTORY).member_id in voters]
    return [first, *voting], [each for each in others if each not in voting]


@pytest.mark.parametrize("is_lost", [False, True])
@simulated
async def test_a_host_is_removed_while_its_vote_is_being_handed_over(fleet, is_lost):
    (first, leaving, _), _ = await voters_and_learners(fleet, 4)
    number = leaving.node.reconciler.own.number
    if is_lost:
        leaving.stop(power_lost=True)
    await first.node.mark(number, HostState.GONE if is_lost else HostState.DRAINING)
    await until_joint(first)
    if not is_lost:
        assert await first.node.left_on(number) == 1, (
            "the old majority may need it: it must not be stopped yet"
        )
        await first.node.drain(number)
    await first.node.remove_host(number)
    assert number not in first.node.hosts


@simulated
async def test_a_host_is_removed_while_other_votes_change(fleet):
    (first, draining, *_), (leaving, _) = await voters_and_learners(fleet, 7)
    leaving.stop(power_lost=True)
    await first.node.mark(leaving.address, HostState.GONE)
    await first.node.mark(draining.address, HostState.DRAINING)
    await until_joint(first)
    assert await first.node.forget_host(leaving.address), "one request is enough"
    assert len(first.node.hosts) == 6


@pytest.mark.parametrize("apart_s", [0, 0.005, 0.3])
@pytest.mark.parametrize("is_lost", [False, True])
@simulated
async def test_several_callers_remove_the_same_hosts_at_once(fleet, is_lost, apart_s):
    (*staying, voter), learners = await voters_and_learners(fleet, 7)
    leaving = [voter, *learners]
    for host in leaving:
        if is_lost:
            host.stop(power_lost=True)
        else:
            await host.node.drain()
    await trio.sleep(1)

    async def remove(cluster, address):
        if cluster.router.table.host_at(address):
            await cluster.remove_host(address)
        assert not cluster.router.table.host_at(address)

    async with trio.open_nursery() as nursery:
        for caller in staying:
            for host in leaving:
                nursery.start_soon(remove, caller.node, host.address)
            await trio.sleep(apart_s)
    members = present(staying[0].node.host.group(DIRECTORY))
    assert {each.address for each in members} == {each.address for each in staying}


@pytest.mark.parametrize("creates", [False, True])
@simulated
async def test_a_removal_completes_if_the_host_is_given_a_replica_half_way(fleet, creates):
    voters, (leaving,) = await voters_and_learners(fleet, 4)
    cluster = voters[0].node
    group = await cluster.create_range(b"a", b"m")
    await fleet.place(group, *voters)
    await until(lambda: list(leaving.node.host.groups) == [DIRECTORY])
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.remove_host, leaving.address)
            while not cluster.host.group(DIRECTORY).raft.changing:  # noqa: ASYNC110
                await trio.sleep(0.0001)
            if creates:
                await cluster.create_range(b"m", b"z")
            else:
                await cluster.move(group, [each.address for each in (*voters[:2], leaving)])
            await trio.sleep(1)
            assert cluster.router.table.host_at(leaving.address).state is HostState.GONE
            await cluster.configure(paused=False)
    assert len(cluster.hosts) == 3
    assert all(each.hosts == tuple(cluster.hosts) for each in cluster.status().groups)


@simulated
async def test_a_lagging_host_removes_one_that_was_drained_meanwhile(fleet):
    (first, leaving, _), (lagging,) = await voters_and_learners(fleet, 4)
    isolate(fleet, lagging)
    await first.node.drain(leaving.address)
    fleet.network.heal()
    await lagging.node.remove_host(leaving.address)
    assert len(lagging.node.hosts) == 3
    await until(lambda: len(first.node.hosts) == 3)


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
