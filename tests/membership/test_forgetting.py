"""Hosts join, leave and join again, and their group forgets who was there."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from multiraft import Host, MembershipRejected, Role
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.engine.host.halves import may_come_back
from multiraft.types import Member
from tests.api.programs import Accounts, change
from tests.host.helpers import cluster, until

pytestmark = pytest.mark.slow


async def come_and_go(host: Host, via: Host, times: int) -> list[int]:
    """The ids that it had."""
    ids = []
    for _ in range(times):
        with trio.fail_after(10):
            group = await host.join_group(7, via.address, role=Role.LEARNER)
            ids.append(group.member_id)
            await via.group(7).change_membership(remove=[group.member_id], forget_removed=True)
            await host.remove_group(7)
    return ids


async def test_a_group_forgets_who_came_and_went(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (first, second):
        group = await first.create_group(7)
        ids = await come_and_go(second, first, 8)
        assert len({*ids}) == 8
        assert group.members.keys() == {group.member_id, ids[-1]}
        with pytest.raises(MembershipRejected, match="was removed"):
            await group.add_member(Member(ids[0], second.address))
        assert (await group.add_member(Member(0, second.address, Role.LEARNER))).id > max(ids[:-1])


async def test_a_copy_that_never_got_to_join_takes_another_id(tmp_path: Path) -> None:
    """It was asked for long ago, and others came and went since."""
    async with cluster(tmp_path, 3) as (first, second, third):
        group = await first.create_group(7)
        waiter = TaskWaiter()
        third._registry.create_groups({7: (None, GroupMeta(5, group.generation))}, waiter)
        await waiter.wait()
        await come_and_go(second, first, 2)
        with trio.fail_after(10):
            with pytest.raises(MembershipRejected, match="member 5 was removed"):
                await third.join_group(7, first.address)
            assert 7 not in third.groups
            assert (await third.join_group(7, first.address)).member_id > 5


async def test_copies_that_joined_leave_no_trace_and_halves_do_while_a_restart_may_make_them(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, 2, lambda _: Accounts(), snapshot_keep_entries=0) as (first, second):
        group = await first.create_group(7)
        await come_and_go(second, first, 3)
        assert not (tmp_path / "1" / "departed.json").exists()

        def may_come() -> bool:
            return half.id in may_come_back(first._registry._env.store.groups().values())

        half = await group.split(b"m")
        assert may_come(), "the split is in the log"
        await until(lambda: not group.membership.halves)
        await first.remove_group(half.id)
        noted = await trio.Path(tmp_path / "0" / "departed.json").read_text(encoding="utf-8")
        assert f"[{half.id}, {half.member_id}, 0]" in noted
        await group.propose(change(ann=1))
        await group.snapshot()
        await until(lambda: not may_come())
