"""Learners of the directory group keep no links to each other, and still know how the others are."""

import pytest
import trio

from multiraft.cluster.bootstrap.registration import put_host
from multiraft.cluster.machine.standing import present
from multiraft.cluster.planning.notices import Room
from multiraft.cluster.whole import described_whole
from multiraft.messages import PROTOCOL_NEWEST, Hello, Lane
from multiraft.ranges import function
from multiraft.testing.simulator import process
from multiraft.types import DIRECTORY, Role
from tests.cluster.tenant_fleet import isolate, revive, start
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import simulated

HOSTS = 8
UNUSED_S = 40
"""After which a link is closed, with an election timeout of 0.5 s."""


def links(host):
    return {*host.scheduler.questions.linked()}


@pytest.fixture(autouse=True)
def versions(monkeypatch):
    """By address. Simulated hosts otherwise differ, and all link to one that is older than the leader."""
    told = {}

    def hello(*fields, **more):
        return Hello(*fields, **more | {"newest": told.get(fields[3], PROTOCOL_NEWEST)})

    monkeypatch.setattr(process, "Hello", hello)
    return told


async def by_role(hosts):
    """The directory group's voters, its leader first, and its learners."""

    def voters():
        return {
            each.address for each in present(hosts[0].node.host.group(DIRECTORY)) if each.role is Role.VOTER
        }

    await until(lambda: len(voters()) == 5)
    await trio.sleep(6)
    leader = hosts[0].node.host.group(DIRECTORY).leader.address
    voting = sorted((each for each in hosts if each.address in voters()), key=lambda at: at.address != leader)
    return voting, [each for each in hosts if each not in voting]


async def silent_in_health(host):
    health = await host.node.host.health()
    assert len(health.hosts) == HOSTS
    return {each.address for each in health.hosts if each.silent_s is not None}, health.under_replicated


@simulated
async def test_a_link_between_learners_lasts_only_while_it_is_used(fleet):
    voters, (one, other, _) = await by_role(await start(fleet, HOSTS))
    standing = {each.address for each in voters}
    assert links(one) == links(other) == standing
    assert await silent_in_health(one) == (set(), 0)

    async def echo(body):
        return body

    other.node.host.answer("echo", echo)
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.node.host.call, other.address, "echo", b"")
            for _ in range(300):  # a link that opens must not divert calls, or drop a broadcast
                assert not one.node.host.is_silent(other.address)
                assert not other.node.host.is_silent(one.address)
                await trio.sleep(0.001)
        await trio.sleep(15)
        assert links(one) == standing | {other.address}
        await trio.sleep(UNUSED_S - 15)
        assert links(one) == links(other) == standing


@simulated
async def test_dead_and_hung_hosts_are_known_without_a_link(fleet):
    voters, (one, dead, hung) = await by_role(await start(fleet, HOSTS))
    dead.stop(power_lost=False)
    hung.pause(5)
    await trio.sleep(1)
    assert one.node.host.is_silent(dead.address)
    assert await silent_in_health(one) == ({dead.address, hung.address}, 1)
    assert one.node.overseer._misses() == ()  # or the planner would take hearsay for a broken link

    voters[0].stop(power_lost=False)
    await revive(dead)
    await trio.sleep(6)
    assert await silent_in_health(one) == ({voters[0].address}, 1)
    assert links(one) == {each.address for each in voters[1:]}


@simulated
async def test_a_survey_tells_a_slow_new_link_from_a_hung_host(fleet):
    _, (one, slow, hung) = await by_role(await start(fleet, HOSTS))
    network, dial = fleet.network, fleet.network._dial

    def dial_slowly(link):
        is_slow = (link.source, link.address) == way and link.lane is Lane.BULK
        network._world.after(4 * is_slow, lambda: dial(link))

    network._dial = dial_slowly
    for way in ((one, slow.address), (slow, one.address)):  # noqa: B007 - read above
        hung.pause(8)
        await trio.sleep(1)
        directory = one.node.host.group(DIRECTORY)
        heir = next(at for at in present(directory) if at.role is Role.VOTER and at != directory.leader)
        await directory.transfer_leadership(heir.id)
        await trio.sleep(2)
        found = await described_whole(one.node.host, one.node.survey, 0)
        assert [each["address"] for each in found["hosts"] if each["silent_s"] is not None] == [hung.address]
        assert found["warnings"] == ["1 host did not report in time, so this view is incomplete"]
        await trio.sleep(UNUSED_S + 10)
        assert slow.address not in links(one)


@simulated
async def test_a_broken_link_between_learners_is_reported_until_it_works(fleet):
    voters, (one, other, _) = await by_role(await start(fleet, HOSTS))
    fleet.network.block([(one, other), (other, one)])
    one.scheduler.questions.link(other.address)
    for pause_s in (10, UNUSED_S):
        await trio.sleep(pause_s)
        assert one.node.host.is_silent(other.address)
        assert len((await one.node.overseer.overview()).parted) == 1
    fleet.network.unblock_all()
    await trio.sleep(UNUSED_S)
    assert links(one) == {each.address for each in voters}
    assert not one.node.host.is_silent(other.address)


@simulated
async def test_without_a_leader_each_host_finds_out_for_itself(fleet):
    hosts = await start(fleet, HOSTS)
    voters, (one, other, dead) = await by_role(hosts)
    for host in (*voters[:3], dead):
        host.stop(power_lost=False)
    await trio.sleep(3)
    assert (await silent_in_health(one))[0] == {each.address for each in (*voters[:3], dead)}
    assert other.address in links(one)

    await revive(*voters[:3], dead)
    await trio.sleep(UNUSED_S + 10)
    assert links(one) == {each.address for each in voters}
    isolate(fleet, one)
    await trio.sleep(6)
    assert all(one.node.host.is_silent(each.address) for each in hosts if each is not one)


@simulated
async def test_all_hosts_meet_one_of_an_earlier_release(fleet, versions):
    hosts = await start(fleet, HOSTS)
    _, (one, _, old) = await by_role(hosts)
    old.stop(power_lost=False)
    versions[old.address] = 9
    await revive(old)
    await trio.sleep(3)
    assert one.node.host.group(DIRECTORY).older_host(10) == old.address
    assert len(links(one)) == HOSTS - 1


@simulated
async def test_notices_and_wrong_clocks_are_passed_on(fleet):
    voters, (one, other, _) = await by_role(await start(fleet, HOSTS))
    bulletin = other.node.reconciler.bulletin
    bulletin.note_room, note_room = lambda **_: None, bulletin.note_room  # each report would put it right
    note_room(is_filling=True)
    other.scheduler.clocks._wall_s = lambda: fleet.time() + 60
    for _ in range(30):  # the simulator does not
        for host in (*voters, one, other):
            host.scheduler.clocks.poll()
        await trio.sleep(0.5)
    assert one.node.reconciler.bulletin.rooms() == {other.node.reconciler.own.number: Room.LITTLE}
    assert [*(await one.node.host.health()).clock_outliers] == [other.address]
    assert abs(other.node.host.now_ms() / 1000 - fleet.time()) < 1
    note_room(is_filling=False)
    await trio.sleep(1.5)
    assert one.node.reconciler.bulletin.rooms() == {}
    assert links(one) == {each.address for each in voters}


@simulated
async def test_a_host_that_asks_to_join_again_costs_no_entry(fleet):
    hosts = await start(fleet, HOSTS)
    voters, (_, _, late) = await by_role(hosts)
    leader = voters[0].node
    row, before = late.node.reconciler.own, leader.host.group(DIRECTORY).applied
    assert (
        await put_host(leader.router, row.id, row.address, row.zone, row.machine, row.capacity) == row.number
    )
    assert leader.host.group(DIRECTORY).applied == before


@function("far_hosts_new")
def new(item):
    return item.value


@simulated
async def test_functions_and_upgrades_are_known_without_a_link(fleet):
    voters, (one, other, _) = await by_role(await fleet.start(HOSTS))
    await trio.sleep(UNUSED_S)  # hosts were learners before some of them got a vote
    assert one.node.host.upper.database_statistics()["unswitched"] == ()
    other.stop(power_lost=False)
    other.functions = [new]
    await revive(other)
    await trio.sleep(6)
    assert one.server._local.peers.needed.uneven == {"far_hosts_new"}
    assert other.node.host.upper.database_statistics()["unswitched"] == ()
    assert links(one) == links(other) == {each.address for each in voters}
