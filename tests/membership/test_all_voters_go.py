"""One change replaces all voters of a group, and nobody waits for an election timeout."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
import trio

from multiraft import MemberRemoved, OutcomeUnknown, Role
from multiraft.engine.membership.conf_change import ConfChanges
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.messages import MessageType
from tests.host.helpers import cluster, create, leader_of, until

pytestmark = pytest.mark.slow

ELECTION_TICKS = 7000
"""140 s, with the ticks of tests: much longer than a handover takes on a busy machine."""


@pytest.mark.parametrize(
    ("count", "demote"), [(1, False), (1, True), (3, False), pytest.param(3, True, marks=pytest.mark.release)]
)
async def test_a_new_voter_takes_over_half_way(tmp_path: Path, count: int, demote: bool) -> None:
    async with cluster(tmp_path, 2 * count, election_ticks=ELECTION_TICKS) as hosts:
        old = await create(hosts[:count], 7)
        leader = leader_of(old)
        with trio.fail_after(60):
            new = [await host.join_group(7, hosts[0].address, role=Role.LEARNER) for host in hosts[count:]]
            await leader.propose(b"before")
        await until(lambda: all(group.applied == leader.applied for group in new))
        term, going = leader.status().term, [group.member_id for group in old]
        with trio.fail_after(ELECTION_TICKS * hosts[0].config.tick_interval_s * 0.45):
            await leader.change_membership(
                promote=[group.member_id for group in new],
                demote=going if demote else [],
                remove=[] if demote else going,
            )
            assert await new[-1].propose(b"after") == (2, b"after")
        assert leader_of(new).status().term == term + 1


async def test_a_lost_vote_is_asked_for_again_soon(tmp_path, monkeypatch):
    """New voters may have no link to each other yet, and drop their answers."""
    receive, lost = Scheduler.receive, []

    def lossy(scheduler, peer, lane, items):
        if not lost:
            lost.extend(item for item in items if getattr(item[2], "type", None) is MessageType.VOTE_RESP)
            items = [item for item in items if item not in lost]
        receive(scheduler, peer, lane, items)

    monkeypatch.setattr(Scheduler, "receive", lossy)
    await test_a_new_voter_takes_over_half_way(tmp_path, 1, demote=True)
    assert lost


async def test_a_new_voter_takes_over_right_after_a_quorum_check(tmp_path, monkeypatch):
    """The check marks all members inactive, and the change commits without an answer of the new voters."""
    apply = ConfChanges.apply

    def after_check(changes, group, run):
        for _, progress in group.raft.tracker.others:
            progress.recent_active = False
        return apply(changes, group, run)

    monkeypatch.setattr(ConfChanges, "apply", after_check)
    await test_a_new_voter_takes_over_half_way(tmp_path, 1, demote=True)


async def test_who_writes_to_the_leader_that_goes_knows_what_became_of_it(tmp_path: Path) -> None:
    """Another host asks for the change. What waits here half-way is not sent behind its end."""
    async with cluster(tmp_path, 2, election_ticks=ELECTION_TICKS) as hosts:
        (old,) = await create(hosts[:1], 7)
        done: list[object] = []

        async def write() -> None:
            with suppress(MemberRemoved):
                while True:
                    try:
                        done.append(await old.propose(b"x"))
                    except OutcomeUnknown:
                        pytest.fail("it may have been applied")

        with trio.fail_after(60):
            new = await hosts[1].join_group(7, hosts[0].address, role=Role.LEARNER)
            await until(lambda: new.applied == old.applied)
            async with trio.open_nursery() as nursery:
                for _ in range(8):
                    nursery.start_soon(write)
                await new.change_membership(promote=[new.member_id], remove=[old.member_id])
            assert await new.propose(b"last") == (len(done) + 1, b"last")
