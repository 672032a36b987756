"""A cluster's group that went on alone, or was restored, is one like all others afterwards."""

import pytest

from tests.cluster.tenant_fleet import revive
from tests.cluster.test_any_key import place, until
from tests.cluster.test_operators import export
from tests.cluster.word_fleet import (
    add,
    kill,
    move,
    start,
)
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


@simulated
async def test_an_old_copy_takes_no_writes_and_the_new_group_moves_on(fleet):
    first, second, _ = await start(fleet, 3, copies=1, paused=True)
    old, cluster = await add(fleet), first.node
    await move(fleet, 4)
    await cluster.move(1, [4, 1])  # the second one has no vote
    await until(lambda: place(cluster, 1)[0] == (1, 4) and cluster.host.group(1).caught_up)
    assert await cluster.propose(b"a", b"word") == 1
    kill(old)
    await until(lambda: cluster.host.group(1).leader is None or cluster.host.is_silent(old.address))
    cluster.host.group(1).raft.leader = 0  # a learner goes on believing in it
    await cluster.host.force_new_group(1)
    await move(fleet, 2)  # whose member knows nothing of that
    await move(fleet, 3)
    await revive(old)
    await until(lambda: "predates a force-new" in (place(old.node, 1)[1] or ""))
    assert await old.node.propose(b"a", b"word") == 2
    assert await second.node.query(b"a", "word") == 2


@simulated
async def test_a_group_is_restored_from_a_backup_that_is_older_than_its_last_move(fleet):
    first, second, third = await start(fleet, 3, copies=1, paused=True)
    await move(fleet, 1)
    await first.node.propose(b"a", b"word")
    export(first, (await first.node.host.group(1).snapshot()).path, second)
    for number in (4, 5):  # twice, as the second time it takes the place of one that was restored
        lost = await add(fleet)
        await move(fleet, number)
        kill(lost)
        await until(lambda lost=lost: second.node.host.is_silent(lost.address))
        await second.node.host.restore_group(1, snapshot="/export/saved")
        await move(fleet, 2)
        assert await third.node.query(b"a", "word") == 1
        await first.node.forget_host(number)
