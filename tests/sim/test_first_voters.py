"""A growing cluster replicates its directory before its ranges."""

import pytest
import trio

from multiraft.cluster.control import voters
from multiraft.cluster.machine.machines import DIRECTORY
from tests.sim.fleet import run_fleet
from tests.sim.fleet_scenes import FleetStage


class Growing(FleetStage):
    async def live(self):
        async with trio.open_nursery() as self.nursery:
            self._look()
            self.hosts[0].restart()
            await self.until("there is a cluster", lambda: self.hosts[0].ready)
            self._come()
            await self._play(self)
            self.nursery.cancel_scope.cancel()
        return self._outcome()


@pytest.mark.slow
def test_ranges_wait_for_the_voters_of_the_directory(monkeypatch):
    monkeypatch.setattr(voters, "VOTERS_S", 20.0)
    monkeypatch.setattr(voters, "FIRST_VOTERS_S", 20.0)

    async def play(stage):
        await stage.until("the range is replicated", lambda: len(stage.voting(1)) == 3)
        stage.expect(len(stage.voting(DIRECTORY)) == 3)

    run_fleet(Growing(play, hosts=3))


@pytest.mark.slow
def test_the_directory_gets_voters_as_soon_as_three_hosts_have_joined():
    async def play(stage):
        await stage.until("all have joined", lambda: all(host.ready for host in stage.hosts))
        await stage.wait(3 * voters.FIRST_VOTERS_S)
        stage.expect(len(stage.voting(DIRECTORY)) == 3)

    run_fleet(Growing(play, hosts=3))
