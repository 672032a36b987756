"""Hosts with lists of members that differ: those that ask nobody, and those that begin together."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from multiraft import Group, Host, Member, MemberForgotten, open_host
from tests.host.helpers import config, journals, leader_of, members, until
from tests.kv.hosts import free_addresses

pytestmark = pytest.mark.slow  # real sockets, files and elections


async def test_a_group_of_one_is_not_taken_over_by_a_majority_of_another_list(tmp_path: Path) -> None:
    """They have its id, its address and its member's id in their list. What it acknowledged stays."""
    listen = sorted(free_addresses(3))
    configs = [config(tmp_path / str(n), listen=each) for n, each in enumerate(listen)]
    everyone = [Member(number, each) for number, each in enumerate(listen, 1)]
    async with open_host(configs[0], journals) as first:
        alone = await first.create_group(7, everyone[:1])
        for number in range(20):
            await alone.propose(b"%d" % number)
        async with open_host(configs[1], journals) as second, open_host(configs[2], journals) as third:
            others = [await host.create_group(7, everyone) for host in (second, third)]
            assert members([first, second, third]) == everyone
            with trio.fail_after(20):
                for group in others:
                    await group.wait_leader()
                await leader_of(others).propose(b"of the others")
            await until(lambda: bool(alone.status().warnings and leader_of(others).status().warnings))
            assert len({alone.generation, *(group.generation for group in others)}) == 2
            for group in (alone, leader_of(others)):
                assert "created with other members" in group.status().warnings[0]
            await still_itself(alone)
    async with open_host(configs[0], journals) as first:
        await still_itself(first.group(7))


async def still_itself(group: Group) -> None:
    with trio.fail_after(10):
        await group.propose(b"one more")
    assert group.status().role == "leader"
    assert sorted(group.members) == [1]
    kept = group.stale_query(None)
    assert isinstance(kept, list)
    assert b"19" in kept


async def test_hosts_begin_together_and_one_that_comes_later_takes_its_place(tmp_path: Path) -> None:
    """The others began without it, by a list with a typo in its address, which was corrected since."""
    listen = free_addresses(3)
    everyone = [Member(number, each) for number, each in enumerate(listen, 1)]
    typo = [*everyone[:2], Member(3, "127.0.0.1:1")]
    async with AsyncExitStack() as stack:
        first, second, late = [
            await stack.enter_async_context(open_host(config(tmp_path / str(n), listen=each), journals))
            for n, each in enumerate(listen)
        ]
        groups = [await host.create_group(7, typo) for host in (first, second)]
        await groups[0].propose(b"before it came")
        await groups[0].update_member(3, address=listen[2])
        waits: list[str] = []

        async def begin(host: Host) -> None:
            with trio.fail_after(20):
                await host.found_groups([7, 8], everyone, tell=waits.append)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(begin, late)
            await until(lambda: any("is not configured to bootstrap" in text for text in waits))
            for host in (first, second):
                nursery.start_soon(begin, host)
        assert waits[-1] == ""
        await until(lambda: sorted(late.group(7).members) == [1, 2, 3])
        for group_id in (7, 8):
            await late.group(group_id).propose(b"%d" % group_id)
            assert sorted(late.group(group_id).members) == [1, 2, 3]
        assert late.group(7).generation == groups[0].generation
        kept = late.group(7).stale_query(None)
        assert kept == [b"before it came", b"7"]


async def test_a_wiped_host_that_asks_is_stopped_and_stays_so(tmp_path: Path) -> None:
    """What the others told it is on its disk: it does not run again while they are away."""
    listen = free_addresses(3)
    everyone = [Member(number, each) for number, each in enumerate(listen, 1)]
    configs = [config(tmp_path / str(n), listen=each) for n, each in enumerate(listen)]
    async with open_host(configs[0], journals) as first, open_host(configs[1], journals) as second:
        async with open_host(configs[2], journals) as third:
            groups = [await host.create_group(7, everyone) for host in (first, second, third)]
            for group in groups:
                await group.propose(b"by each of them")
        wiped = config(tmp_path / "empty", listen=listen[2])
        async with open_host(wiped, journals) as third:
            with trio.fail_after(20):
                await third.found_groups([7], everyone)
            with pytest.raises(MemberForgotten, match="another data directory"):
                await third.group(7).propose(b"by one that forgot")
            warnings = [text for group in groups[:2] for text in group.status().warnings]
            assert any("has lost its Raft state" in text for text in warnings)
    async with open_host(wiped, journals) as third:
        with pytest.raises(MemberForgotten):
            await third.group(7).propose(b"again")
        alone = await third.force_new_group(7)
        await alone.propose(b"but by force")
