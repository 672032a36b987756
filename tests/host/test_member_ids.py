"""No way to make a member revives one that may have voted here. On a simulated host."""

from contextlib import suppress

import pytest
import trio

from multiraft import GroupFailed, Member, MembershipRejected
from multiraft.interfaces import UNKNOWN_GROUPS
from multiraft.messages import HardState, Snapshot
from multiraft.testing.simulator.node import HERE
from tests.cluster.tenant_fleet import restart, start
from tests.ranges.simulated_cluster import simulated


@pytest.mark.parametrize("loss", ["removed", "removed before a restart", "log repaired"])
@simulated
async def test_a_member_whose_state_is_gone_is_not_made_again(fleet, loss):
    process, other = await start(fleet, 2)
    members = [Member(1, process.address), Member(2, other.address)]
    for each in (process, other):
        each.node.host.keep(None)  # the cluster would refuse these calls
    host = process.node.host
    HERE.set(process)
    await other.node.host.create_group(7, members)
    if loss == "log repaired":
        batch = host._registry._env.store.batch()
        batch.create(UNKNOWN_GROUPS, b"", HardState(), Snapshot())
        host._scheduler.submit(batch, (written := trio.Event()).set)
        await written.wait()
    else:
        await host.create_group(7, members)
        await host.remove_group(7)
    if loss == "removed before a restart":
        await restart(process)
        (host := process.node.host).keep(None)

    assert not host.never_had(7, 1)
    for call in (
        lambda: host.create_group(7, members),
        lambda: host.start_group(7, members),
        lambda: host.create_groups({7: members, 8: members}),
        lambda: host.create_groups({8: members, 7: members}),
        lambda: host.create_groups({7: members}, generation=5),
        lambda: host.join_group(7, other.address, member_id=1),
    ):
        with pytest.raises(GroupFailed if loss == "log repaired" else MembershipRejected, match="member"):
            await call()
        assert 7 not in host.groups
    with suppress(GroupFailed):  # after a repair only other members can tell whether it is new
        await host.found_groups([7], members[:1] if loss == "log repaired" else members)
    assert 7 not in host.groups
