"""Learners, on hosts in processes of their own."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.processes.fleet import (
    FleetHost,
    Refused,
    fleet,
    join,
    leader_first,
    predefined,
    until,
    wait_leader,
    wait_ready,
    wait_same,
)

pytestmark = pytest.mark.slow

LEADER_WAIT_S = 2.0
"""Two of the longest election timeouts."""


async def refused_without_leader(host: FleetHost) -> None:
    """A write that waits for a leader as long as it may: nobody was elected meanwhile."""
    with pytest.raises(Refused) as refused:
        await host.put("key", "late")
    assert (refused.value.error, refused.value.applied) == ("no_leader", "no")


async def test_a_learner_gets_everything_and_votes_on_nothing(tmp_path: Path) -> None:
    """It reads and proposes as all do; with the voters killed one by one it makes up for none of them."""
    async with fleet(tmp_path, 3, f"leader_wait_s={LEADER_WAIT_S}") as hosts:
        await predefined(hosts[:2])
        leader, voter = await leader_first(hosts[:2])
        learner = hosts[2]
        await leader.put("key", "before")
        own = await join(learner, via=voter, role="learner")
        await wait_ready(learner)
        assert await learner.value("key") == "before"
        await learner.put("key", "mine")
        assert await voter.value("key") == await leader.value("key") == "mine"
        await wait_same(hosts)
        assert await learner.value("key", "stale") == "mine"
        taken = await learner.post("groups/1/snapshot")
        assert taken["index"] == (await learner.group())["applied"]
        for host in hosts:
            with pytest.raises(Refused, match=f"member {own} is not a voter"):
                await host.post("groups/1/transfer", to=own)

        term = (await learner.group())["term"]
        voter.kill()  # two of three members are left, and one of two voters

        async def nobody_leads() -> bool:
            return [(await host.group())["leader"] for host in (leader, learner)] == [None, None]

        await until(nobody_leads)
        await refused_without_leader(leader)
        leader.kill()
        await refused_without_leader(learner)
        alone = await learner.group()
        assert (alone["role"], alone["leader"]) == ("follower", None)
        assert alone["term"] == term, "it asked nobody for a vote"
        assert await learner.value("key", "stale") == "mine"

        for host in (leader, voter):
            host.start()
            await host.wait_up()
        assert await wait_leader(hosts) is not learner
        await wait_ready(learner)
        await learner.put("key", "after")
        assert await voter.value("key") == "after"
        await wait_same(hosts)
