"""Programs that take one group into another."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio

from multiraft import (
    Group,
    GroupFailed,
    GroupMerged,
    GroupUnited,
    Member,
    MembershipRejected,
    StateMachineFailed,
    open_host,
)
from multiraft.cli.ports import free_ports
from multiraft.engine.groups.later import Later
from multiraft.engine.groups.unions import NOT_TAKEN_IN
from multiraft.error_kinds import Kind
from multiraft.types import KeyRange
from tests.api.programs import (
    PATIENCE_S,
    Accounts,
    change,
    create_on,
    follower_of,
    host_config,
    leader_of,
    open_hosts,
    until,
)
from tests.api.test_splits import at_ports
from tests.copies import copy_running

pytestmark = pytest.mark.slow  # real sockets, files and elections


async def test_a_group_is_taken_in_and_its_callers_are_told_where(tmp_path: Path) -> None:
    ports = free_ports(3)
    async with at_ports(tmp_path, ports) as hosts:
        left, right = await create_on(hosts, 7), await create_on(hosts, 8)
        await left[0].propose(change(ann=1))
        await right[0].propose(change(zoe=2))
        seen = hosts[2].events()
        await follower_of(left).merge(8)
        for host, group in zip(hosts, left, strict=True):
            assert await group.query(None) == {"ann": 1, "zoe": 2}
            with pytest.raises(GroupMerged, match="group 8 was merged into group 7"):
                host.group(8)
        for group in right:
            with pytest.raises(GroupMerged):
                await group.propose(change(zoe=1))
        with pytest.raises(GroupMerged):
            await hosts[0].join_group(8, via=hosts[1].address)
        async for event in seen:
            if isinstance(event, GroupUnited):
                assert (event.group, event.right) == (7, 8)
                break
        assert await left[1].propose(change(zoe=1)) == {"zoe": 3}
        await until(lambda: all(not group.membership.unions for group in left))
    async with at_ports(tmp_path, ports) as hosts:
        for host in hosts:
            assert await host.group(7).query(None) == {"ann": 1, "zoe": 3}
            with pytest.raises(GroupMerged):
                host.group(8)


def is_settled(group: Group) -> bool:
    """Whether nothing is left of what it took in."""
    return not group.membership.unions


async def test_a_group_that_was_taken_in_is_not_begun_anew(tmp_path: Path) -> None:
    """Programs ask for all of their groups at each start."""
    ports = free_ports(1)
    for start in range(2):
        async with at_ports(tmp_path, ports) as (host,):
            members = [Member(1, host.address)]
            if not start:
                await host.found_groups([7, 8], members)
                await host.group(7).merge(8)
                await until(partial(is_settled, host.group(7)))
            await host.found_groups([7, 8], members)
            assert list(host.groups) == [7]
            for begin in (host.start_group, host.create_group):
                with pytest.raises(GroupMerged):
                    await begin(8, members)


async def test_what_cannot_be_merged_goes_on(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, machines=lambda _: Accounts()) as hosts:
        left, right = await create_on(hosts, 7), await create_on(hosts, 8)
        await leader_of(right).propose(change(closed=1))  # who judges has it then
        with pytest.raises(MembershipRejected, match="are closed"):
            await left[0].merge(8)
        with pytest.raises(MembershipRejected, match="with itself"):
            await left[0].merge(7)
        with pytest.raises(MembershipRejected, match="changed meanwhile"):
            await left[0].merge(8, expected=-1)
        assert await right[0].propose(change(zoe=1)) == {"zoe": 1}


@pytest.mark.parametrize("waited", [False, True])
async def test_a_frozen_group_is_not_removed(tmp_path: Path, waited: bool) -> None:
    """The left group would stop at the union. `waited`: the call was in line before the group was frozen."""
    async with open_host(host_config(tmp_path, "a"), lambda _: Accounts()) as host:
        left, right = await host.create_group(7), await host.create_group(8)
        await left.read_barrier()
        await right.propose(change(zoe=1))
        merges = vars(host._scheduler.splits.merges)
        merges["_drive"] = lambda *_: None  # so that it stays frozen

        async def remove() -> None:
            with pytest.raises(MembershipRejected, match="is merging into group 7"):
                await host.remove_group(8)
            del merges["_drive"]

        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery, host._at_files:
                if waited:
                    nursery.start_soon(remove)
                    await until(lambda: host._at_files.statistics().tasks_waiting > 0)
                nursery.start_soon(left.merge, 8)
                await until(lambda: right.status().frozen == 7)
                if not waited:
                    await remove()
        assert await left.query(None) == {"zoe": 1}


async def lagging_pair(host, attempts):
    """Two groups whose first merge `attempts` abort, and the indexes of all freezes."""
    left, right = await host.create_group(7), await host.create_group(8)
    await left.read_barrier()
    await right.propose(change(zoe=1))
    freezes = set()
    merges = vars(host._scheduler.splits.merges)
    merges["_is_everywhere"] = lambda _, index: freezes.add(index) or len(freezes) > attempts
    return left, right, freezes


async def test_an_aborted_merge_is_repeated_and_callers_proceed_in_between(tmp_path):
    async with open_host(host_config(tmp_path, "a"), lambda _: Accounts()) as host:
        left, right, freezes = await lagging_pair(host, attempts=3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(left.merge, 8)
            await until(lambda: freezes)
            assert await right.propose(change(zoe=1)) == {"zoe": 2}
        assert len(freezes) == 4
        assert await left.query(None) == {"zoe": 2}


async def test_a_merge_outlasts_a_replica_that_lags_and_then_counts_as_silent(tmp_path, monkeypatch):
    verdicts = [None, *[Kind.REPLICA_UNREACHABLE.text("member 2")] * 2]
    monkeypatch.setattr(
        "multiraft.engine.membership.merges._silent", lambda _: verdicts.pop(0) if verdicts else None
    )
    async with open_host(host_config(tmp_path, "a"), lambda _: Accounts()) as host:
        left, _, _ = await lagging_pair(host, attempts=1)
        await left.merge(8)
        assert not verdicts
        assert await left.query(None) == {"zoe": 1}


async def test_the_attempts_at_a_merge_are_bounded(tmp_path):
    async with open_host(host_config(tmp_path, "a", leader_wait_s=3), lambda _: Accounts()) as host:
        left, right, freezes = await lagging_pair(host, attempts=100)
        with pytest.raises(MembershipRejected, match=NOT_TAKEN_IN):
            await left.merge(8, expected=left.status().version)
        assert len(freezes) == 1
        with pytest.raises(MembershipRejected, match=NOT_TAKEN_IN):
            await left.merge(8)
        assert len(freezes) <= 1 + 5  # with pauses of 0.1, 0.2, 0.4 and 0.8 s
        assert await right.propose(change(zoe=1)) == {"zoe": 2}


@pytest.mark.parametrize("changed", [7, 8])
async def test_a_host_that_has_yet_to_hear_of_a_change_merges_all_the_same(
    tmp_path: Path, changed: int
) -> None:
    """The program asks there a moment after one of the two groups was changed elsewhere."""
    async with open_hosts(tmp_path, machines=lambda _: Accounts()) as hosts:
        groups = {7: await create_on(hosts, 7), 8: await create_on(hosts, 8)}
        leader, late = leader_of(groups[changed]), follower_of(groups[changed])
        with trio.fail_after(PATIENCE_S):
            while late.status().version == leader.status().version:  # it is rarely told that fast
                await leader.update_member(1, address=hosts[0].address)
        await groups[7][groups[changed].index(late)].merge(8)
        assert 8 not in late.host.groups


async def test_groups_that_became_neighbours_on_another_host_a_moment_ago_are_merged(tmp_path: Path) -> None:
    """The host that asks leads the right group, and has yet to hear that the one in between was taken in."""
    keys = {7: KeyRange(b"", b"g"), 8: KeyRange(b"g", b"p"), 9: KeyRange(b"p")}
    async with open_hosts(tmp_path, machines=lambda _: Accounts()) as hosts:
        members = [Member(number, host.address) for number, host in enumerate(hosts, 1)]
        for host in hosts:
            await host.create_groups(dict.fromkeys(keys, members), key_ranges=keys)
        for group, member in ((7, 1), (8, 1), (9, 3)):
            await hosts[0].group(group).wait_leader()
            await hosts[0].group(group).transfer_leadership(member)
        for host, right in ((hosts[0], 8), (hosts[2], 9)):
            await host.group(7).merge(right)
        assert hosts[2].group(7).membership.key_range == KeyRange()


@pytest.mark.parametrize("method", ["merge", "apply"])
async def test_who_merges_is_told_when_the_left_group_stops(tmp_path: Path, method: str) -> None:
    """`apply` fails just when the other group is frozen, which then stays so."""
    async with open_host(host_config(tmp_path, "a"), lambda _: Accounts()) as host:
        left, right = await host.create_group(7), await host.create_group(8)
        for group in (left, right):
            await group.read_barrier()
        vars(left.machine)[method] = lambda *_: 1 / 0
        vars(left.machine)["check_merge"] = lambda _: left.start_proposal(change(ann=1), Later())
        with trio.fail_after(PATIENCE_S), pytest.raises(StateMachineFailed, match="ZeroDivisionError"):
            await left.merge(right.id)


async def test_a_group_that_was_taken_in_and_discarded_is_not_restored_at_a_start(tmp_path: Path) -> None:
    """The host ended before its log was gone. Its rows would be there twice, and be deleted once more."""
    config = host_config(tmp_path / "before", "a", listen=f"127.0.0.1:{free_ports(1)[0]}")
    async with open_host(config, lambda _: Accounts()) as host:
        left, right = await host.create_group(7), await host.create_group(8)
        await right.propose(change(zoe=1))
        await right.snapshot()
        vars(right.machine)["discard"] = partial(copy_running, config.data_dir, tmp_path / "after")
        await left.merge(right.id)
        await until(lambda: 8 not in host._registry._changing)
    machines = {7: Accounts(), 8: Accounts()}
    async with open_host(
        attrs.evolve(config, data_dir=str(tmp_path / "after")), machines.__getitem__
    ) as host:
        assert await host.group(7).query(None) == {"zoe": 1}
    assert not machines[8].balances


async def test_a_group_is_forced_before_its_merged_state_is_durable(tmp_path: Path) -> None:
    config = host_config(tmp_path, "a", listen=f"127.0.0.1:{free_ports(1)[0]}")
    async with open_host(config, lambda _: Accounts()) as host:
        left, right = await host.create_group(7), await host.create_group(8)
        await right.propose(change(zoe=1))
        await left.merge(right.id)
        forced = await host.force_new_group(7)
        assert await forced.propose(change(zoe=1)) == {"zoe": 2}


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_group_is_not_forced_while_its_merged_state_cannot_be_made_durable(tmp_path, is_stopped):
    def held_up(real):
        chunks = real()
        return (chunk for chunk in chunks if released.wait(PATIENCE_S))

    config = host_config(tmp_path, "a", listen=f"127.0.0.1:{free_ports(1)[0]}")
    released = threading.Event()
    async with open_host(config, lambda _: Accounts()) as host:
        left, right = await host.create_group(7), await host.create_group(8)
        await right.propose(change(zoe=1))
        vars(left.machine)["snapshot"] = partial(held_up, left.machine.snapshot)
        await left.merge(right.id)
        if is_stopped:
            left.stop(StateMachineFailed("injected"))
        host.config = attrs.evolve(host.config, leader_wait_s=0.1)
        with pytest.raises(GroupFailed, match="Restart the host" if is_stopped else "Repeat the call"):
            await host.force_new_group(7)
        assert host.group(7) is left
        released.set()
    async with open_host(config, lambda _: Accounts()) as host:
        assert await host.group(7).query(None) == {"zoe": 1}
        assert await (await host.force_new_group(7)).query(None) == {"zoe": 1}


async def test_a_group_that_ends_at_a_start_is_not_taken_for_one_whose_log_is_lost(tmp_path, monkeypatch):
    config = host_config(tmp_path, "a", listen=f"127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setattr(
        "multiraft.engine.host.unions._Ending.delete", lambda _: None
    )  # so it gets no tombstone
    async with open_host(config, lambda _: Accounts()) as host:
        left, right = await host.create_group(7), await host.create_group(8)
        await right.propose(change(zoe=1))
        await right.snapshot()
        await left.merge(right.id)
        await left.snapshot()
        await until(lambda: left.log.snapshot_point.index >= left.membership.unions[0].index)
    async with open_host(config, lambda _: Accounts()) as host:
        with pytest.raises(GroupMerged):
            await host.create_group(8)
