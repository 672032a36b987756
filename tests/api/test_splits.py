"""Programs whose groups divide."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio

from multiraft import Entry, GroupSplit, Host, MembershipRejected, StateMachine, StateMachineFailed, open_host
from multiraft.cli.ports import free_ports
from tests.api.programs import (
    PATIENCE_S,
    Accounts,
    change,
    create_on,
    follower_of,
    host_config,
    open_hosts,
    until,
)
from tests.host.gate import Gated

pytestmark = pytest.mark.slow  # real sockets, files and elections


@asynccontextmanager
async def at_ports(folder: Path, ports: Sequence[int]) -> AsyncIterator[list[Host]]:
    async with AsyncExitStack() as stack:
        configs = [host_config(folder, str(port), listen=f"127.0.0.1:{port}") for port in ports]
        yield [
            await stack.enter_async_context(open_host(config, machines=lambda _: Accounts()))
            for config in configs
        ]


async def test_a_group_divides_and_both_halves_go_on_through_restarts(tmp_path: Path) -> None:
    left, right = {"ann": 1, "bob": 2}, {"tim": 3, "zoe": 4}
    ports = free_ports(3)
    async with at_ports(tmp_path, ports) as hosts:
        groups = await create_on(hosts, 7)
        await groups[0].propose(change(**left, **right))
        seen = hosts[2].events()
        half = await follower_of(groups).split(b"m")
        assert half.members == groups[0].members
        for host, group in zip(hosts, groups, strict=True):
            assert await (await host.wait_group(half.id)).query(None) == right
            assert await group.query(None) == left
        async for event in seen:
            if isinstance(event, GroupSplit):
                assert (event.group, event.right) == (7, half.id)
                break
        assert await half.propose(change(zoe=1)) == {"zoe": 5}
        with pytest.raises(MembershipRejected, match="from which account"):
            await half.split(b"")
        with pytest.raises(MembershipRejected, match="at version"):
            await half.split(b"x", expected=1000)
    async with at_ports(tmp_path, ports) as hosts:
        for host in hosts:
            assert await host.group(half.id).query(None) == {**right, "zoe": 5}
            assert await host.group(7).query(None) == left


async def test_machines_cannot_be_split_unless_they_say_how(tmp_path: Path) -> None:
    async with open_hosts(tmp_path) as hosts:
        groups = await create_on(hosts, 7)
        with pytest.raises(MembershipRejected, match="Ledger cannot be split"):
            await groups[0].split(b"m")
        with pytest.raises(TypeError, match="must be bytes"):
            await groups[0].split("m")  # type: ignore[arg-type]  # what is tested
        assert await groups[0].propose(change(ann=1)) == {"ann": 1}


async def test_splits_in_a_row_wait_for_each_other(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, machines=lambda _: Accounts()) as hosts:
        groups = await create_on(hosts, 7)
        names = "abcdefgh"
        await groups[0].propose(change(**dict.fromkeys(names, 1)))
        halves = [await groups[0].split(name.encode()) for name in reversed(names[1:])]
        assert [json.dumps(await half.query(None)) for half in halves] == [
            json.dumps({name: 1}) for name in reversed(names[1:])
        ]
        assert await groups[0].query(None) == {"a": 1}
        # What is done everywhere is forgotten, so that a group may divide for ever.
        await until(lambda: all(not group.membership.halves for group in groups))


async def test_a_half_gets_no_id_that_was_used(tmp_path: Path) -> None:
    """Its hosts would take it for the old group, and drop its part of the state."""
    async with open_host(host_config(tmp_path, "a"), machines=lambda _: Accounts()) as host:
        group = await host.create_group(7)
        await group.propose(change(ann=1, bob=2, zoe=3))
        await group.split(b"z", 8)
        await host.remove_group(8)
        await group.split(b"b", 9)
        await group.merge(9)
        await until(lambda: not group.membership.halves)  # that long it was refused by what these say
        for used in (8, 9):
            with pytest.raises(MembershipRejected, match=f"there was a group {used}"):
                await group.split(b"b", used)
        assert await group.query(None) == {"ann": 1, "bob": 2}


class Slow(Gated, Accounts):
    """It can be held up."""


async def test_a_host_joins_a_new_half_that_it_is_about_to_have(tmp_path: Path) -> None:
    """It hears of the new group before its own log comes to the split. So it is refused there, as it has a
    member; and gets that one."""
    async with open_hosts(tmp_path, machines=lambda _: Slow()) as hosts:
        groups = await create_on(hosts, 7)
        await groups[0].propose(change(ann=1, zoe=2))
        heads = [group.leader for group in groups]
        place = next(n for n, head in enumerate(heads) if head and head.id == groups[n].member_id)
        leader, late = groups[place], groups[place - 1]
        host, machine = hosts[place - 1], late.machine
        assert isinstance(machine, Slow)
        await late.read_barrier()
        machine.gate.shut()
        refused = trio.Event()

        async def join(half: int) -> None:
            with pytest.raises(MembershipRejected, match="is at"):
                await host.join_group(half, hosts[place].address)
            refused.set()

        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                try:
                    await leader.propose(change(ann=1))
                    half = await leader.split(b"m")
                    nursery.start_soon(join, half.id)
                    await trio.sleep(0.5)
                finally:
                    machine.gate.open()
                await refused.wait()
            assert await late.query(None) == {"ann": 2}
            new = await host.wait_group(half.id)
            assert await new.query(None) == {"zoe": 2}
            assert new.member_id == late.member_id


async def test_waiting_for_a_group_that_never_comes_can_be_given_up(tmp_path: Path) -> None:
    async with open_hosts(tmp_path) as hosts:
        with trio.move_on_after(0.05) as scope:
            await hosts[0].wait_group(8)
        assert scope.cancelled_caught


class Kept(Accounts):
    """Durable, as long as the test keeps the object. A new half says that it stands at 2."""

    snapshot_on_demand = True

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self.applied_index = entries[-1].index
        return super().apply(entries)

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        super().split(entry, right)
        self.applied_index = entry.index
        if right is not None:
            right.applied_index = 2

    def snapshot(self) -> list[bytes]:
        raise AssertionError("it has all on disk, and that may be much")


@pytest.mark.parametrize("breaks", [False, True])
async def test_a_durable_half_that_says_2_is_not_copied_and_outlasts_a_stop(
    tmp_path: Path, breaks: bool
) -> None:
    """`breaks`: before the new group is in the log, so that the next start makes it."""
    machines = {7: Kept(), 8: Kept()}
    config = host_config(tmp_path, "a", listen=f"127.0.0.1:{free_ports(1)[0]}")
    async with open_host(config, machines.__getitem__) as host:
        group = await host.create_group(7)
        await group.propose(change(ann=1, zoe=2))
        if breaks:
            vars(machines[8])["sync"] = lambda: 1 / 0
            with trio.fail_after(PATIENCE_S), pytest.raises(StateMachineFailed, match="ZeroDivisionError"):
                await group.split(b"m", 8)
            del vars(machines[8])["sync"]
        else:
            await group.split(b"m", 8)
            await host.force_new_group(8)  # which forgets where it came from
    for balance in (2, 3):
        async with open_host(config, machines.__getitem__) as host:
            half = await host.wait_group(8)
            assert await half.propose(change(zoe=1)) == {"zoe": balance + 1}
            assert await host.group(7).query(None) == {"ann": 1}
