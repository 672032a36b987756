"""A host that cannot reach a range's leader uses the other replicas."""

from functools import partial

import pytest
import trio

from multiraft.cluster.machine.standing import leads
from multiraft.ranges.model.commands import WRITE
from tests.sim.database_clients import add
from tests.sim.database_stage import play

pytestmark = pytest.mark.slow
KEYS = (b"\x70", b"\xd0")


async def total(tx):
    return sum(int(value) for _, value in await tx.scan(b"", None))


async def cut_link(stage, has_replica, settles_at_once):
    while not (all(host.ready for host in stage.hosts) and stage._placed()):  # noqa: ASYNC110 - virtual time
        await trio.sleep(0.5)
    await trio.sleep(5)
    await stage.db.cluster.configure(paused=True)  # or the planner would move the leadership
    await trio.sleep(5)
    group = stage.db.range_of(KEYS[1])
    members = stage._members_of(group)
    (leader,) = (host for host in members if leads(host.scheduler.groups[group]))
    client = next(host for host in stage.hosts if host is not leader and (host in members) == has_replica)
    db = client.server
    assert await db.call(add, KEYS[1], 1) == 1

    if settles_at_once:  # before the local replica has noticed that its leader is gone
        commit = stage.hold(WRITE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.batch, [(add, KEYS[1], 1), (add, KEYS[0], 0)])
            await commit.reached.wait()
            await commit.deliver()
            stage.network.block([(leader, client), (client, leader)])
            commit.disconnect()
    else:
        stage.network.block([(leader, client)])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.call, add, KEYS[1], 1)
            await trio.sleep(0.1)
            assert await leader.server.get(KEYS[1]) == b"2", "it is applied, but the reply is lost"
            stage.network.block([(client, leader)])
    for count in range(1, 4):
        assert await db.batch([(add, key, 1) for key in KEYS]) == [count, count + 2]
        assert await db.get(KEYS[1]) == b"%d" % (count + 2)
        assert await db.transact(total) == 2 * count + 2
        await trio.sleep(5)
    for host in stage.hosts:  # a host without a replica may ask the one that is cut off first
        host.node.router.answered(group, client.address, client.address)
        assert await host.server.call(add, KEYS[1], 0) == 5
    assert leads(leader.scheduler.groups[group])


@pytest.mark.parametrize(("has_replica", "settles_at_once"), [(True, False), (True, True), (False, False)])
def test_requests_finish_while_the_link_to_their_leader_is_cut(has_replica, settles_at_once):
    play(partial(cut_link, has_replica=has_replica, settles_at_once=settles_at_once), hosts=4)
