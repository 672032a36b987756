"""A request to join that outlives its host."""

import pytest
import trio

from multiraft import MembershipRejected
from multiraft.cluster.bootstrap.registration import put_host
from multiraft.cluster.machine.standing import leads
from multiraft.types import DIRECTORY
from tests.cluster.tenant_fleet import isolate, revive, start
from tests.ranges.simulated_cluster import simulated


@simulated
async def test_a_late_join_of_a_dead_host_does_not_displace_its_replacement(fleet):
    *hosts, new = await start(fleet, 4, running=3)
    slow = next(each for each in hosts[1:] if not leads(each.node.host.group(DIRECTORY)))
    isolate(fleet, slow)

    async def admit_the_dead_host():
        with pytest.raises(MembershipRejected, match="meanwhile"):
            await put_host(slow.node.router, 7, new.address, "", "dead", 1.0)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(admit_the_dead_host)
        await revive(new)
        fleet.network.heal()
    assert slow.node.router.table.host_at(new.address).id == new.node.host.id
