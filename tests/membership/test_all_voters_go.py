"""One change replaces all voters of a group, and nobody waits for an election timeout."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from multiraft import Role
from tests.host.helpers import cluster, create, leader_of, until

pytestmark = pytest.mark.slow

ELECTION_TICKS = 200
"""Four seconds, with the ticks of tests."""


@pytest.mark.parametrize("demote", [False, True])
@pytest.mark.parametrize("count", [1, 3])
async def test_a_new_voter_takes_over_half_way(tmp_path: Path, count: int, demote: bool) -> None:
    async with cluster(tmp_path, 2 * count, election_ticks=ELECTION_TICKS) as hosts:
        old = await create(hosts[:count], 7)
        leader = leader_of(old)
        with trio.fail_after(30):
            new = [await host.join_group(7, hosts[0].address, role=Role.LEARNER) for host in hosts[count:]]
            await leader.propose(b"before")
        await until(lambda: all(group.applied == leader.applied for group in new))
        term, going = leader.status().term, [group.member_id for group in old]
        with trio.fail_after(ELECTION_TICKS * hosts[0].config.tick_interval_s * 0.75):
            await leader.change_membership(
                promote=[group.member_id for group in new],
                demote=going if demote else [],
                remove=[] if demote else going,
            )
            assert await new[-1].propose(b"after") == (2, b"after")
        assert leader_of(new).status().term == term + 1
