"""Simulated hosts come back with an empty or old data directory, or without the directory group's quorum."""

import copy
import math

import pytest
import trio
from structlog.testing import capture_logs

from multiraft.cluster.admin import described
from multiraft.cluster.control import reconciler
from multiraft.cluster.model.table import HostState
from multiraft.cluster.planning.status import OUTDATED, UNLED
from multiraft.testing.simulator.world import keep_everything
from tests.cluster.tenant_fleet import revive
from tests.cluster.test_any_key import place, until
from tests.cluster.word_fleet import (
    directory_voters,
    eventually,
    kill,
    move,
    placed,
    start,
    swap_disk,
)
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


async def status_of(host):
    return host.node.status(await host.node.overview())


def is_saved(host):
    directory = host.node.router.directory
    return directory is not None and host.node.reconciler.saved == directory.changes > 0


@simulated
async def test_a_host_that_lost_its_data_gets_its_copies_again(fleet):
    *_, third = await start(fleet, 3)
    await placed(fleet, 1, 2, 3)
    await third.node.propose(b"a", b"word")
    swap_disk(third)
    await revive(third)
    assert sorted(third.node.hosts) == [1, 2, 4]
    await until(lambda: place(third.node, 1) == ((1, 2, 4), None))
    assert await third.node.query(b"a", "word") == 1


@simulated
async def test_a_group_whose_only_copy_is_lost_is_not_said_to_be_well(fleet):
    first, second = await start(fleet, 2, copies=1, paused=True)
    await move(fleet, 2)
    swap_disk(second)
    await until(lambda: first.node.host.is_silent(second.address))
    await first.node.mark(2, HostState.GONE)  # or the empty directory would wait for the right one
    await revive(second)
    await until(lambda: "its only replica was at" in (place(second.node, 1)[1] or ""), 5)


@simulated
async def test_an_empty_folder_does_not_take_the_place_of_one_that_a_group_needs(fleet):
    """The real data directory could never come back."""

    async def start_without_volume():
        volume = swap_disk(last)
        with capture_logs() as lines:
            last.start()
            await until(lambda: any("Is its volume mounted?" in str(line) for line in lines))
        assert not last.ready
        return volume

    first, *_, last = await start(fleet, 4, copies=1, paused=True)
    await first.node.propose(b"a", b"word")
    await move(fleet, 4)
    swap_disk(last, await start_without_volume())
    await revive(last)
    assert await last.node.query(b"a", "word") == 1
    await start_without_volume()
    await first.node.forget_host(4)
    await until(lambda: 5 in first.node.hosts)


@simulated
async def test_a_host_that_comes_back_with_an_old_folder_is_named_and_its_copies_are_made_anew(fleet):
    async def is_repaired():
        found = await status_of(first)
        named = any(
            "host 4 counts as dead" in each and "lost its Raft state" in each for each in found.warnings
        )
        return named and (found.groups[0].hosts, found.groups[0].waits) == ((1, 2, 3), None)

    first, *_, last = await start(fleet, 4, paused=True)
    await move(fleet, 1, 2, 4)
    old = copy.deepcopy(last.files), last.departed  # a copy from an earlier start would not even be let in
    old[0].crash(keep_everything)  # releases its lock
    await last.node.propose(b"a", b"word")
    await last.node.configure(gone_after_s=8, paused=False)
    await trio.sleep(1)
    swap_disk(last, old)
    last.start()
    await eventually(is_repaired)
    assert (await status_of(last)).warnings[0].startswith(OUTDATED)
    await first.node.remove_host(4)
    assert await first.node.query(b"a", "word") == 1


@simulated
async def test_a_host_is_gone_although_another_folder_answers_at_its_address(fleet):
    first, second, _ = await start(fleet, 3, gone_after_s=8)
    await placed(fleet, 1, 2, 3)
    swap_disk(first)
    first.start()
    await until(lambda: [each.state.value for each in second.node.hosts.values()] == ["gone", "up", "up"], 40)


@simulated
async def test_a_group_without_a_majority_is_named_while_the_directory_has_none_either(fleet):
    async def is_named():
        return "it has no majority without hosts 2, 3" in str(await described(first.node, trio.Lock()))

    first, *others = await start(fleet, 3)
    await placed(fleet, 1, 2, 3)
    kill(*others)
    await eventually(is_named)


@simulated
async def test_without_its_quorum_the_table_still_serves_on_restarted_hosts_too(fleet):
    *_, alone = hosts = await start(fleet, 3, paused=True)
    await move(fleet, 3)
    assert await hosts[0].node.propose(b"a", b"word") == 1
    await until(lambda: is_saved(alone))
    kill(*hosts)
    await revive(alone)
    assert await alone.node.propose(b"a", b"word") == 2
    assert await alone.node.query(b"a", "word") == 2
    assert [row.address for row in alone.node.hosts.values()] == [each.address for each in hosts]
    assert UNLED in str(await described(alone.node, trio.Lock())), "the dead ones may seem to be up"


@simulated
async def test_a_table_that_changes_all_the_time_is_saved_too(fleet, monkeypatch):
    """As it does while hundreds of groups move."""
    monkeypatch.setattr(reconciler, "SAVE_S_MAX", 0.0)
    first, _ = await start(fleet, 2)
    await until(lambda: is_saved(first))
    before = first.node.reconciler.saved
    with trio.fail_after(60):
        while first.node.reconciler.saved == before:
            for seconds in (10.0, 20.0):
                await first.node.configure(split_after_s=seconds)
                await trio.sleep(0.05)


@simulated
async def test_a_host_that_never_saved_its_table_serves_what_it_has(fleet, monkeypatch):
    """The directory group has lost its quorum, so the host has only the beginning of the table."""
    monkeypatch.setattr(reconciler, "SAVE_S", math.inf)
    _, keeps, _ = hosts = await start(fleet, 3, [b"m"], paused=True)
    for group, key in enumerate((b"a", b"z"), 1):
        await move(fleet, 2, group=group)
        await keeps.node.propose(key, key)
    kill(*hosts)
    await revive(keeps)
    assert [await keeps.node.query(key.encode(), key) for key in "az"] == [1, 1]


@pytest.mark.parametrize(("change", "at"), [("split", b"x"), ("merge", b"m")], ids=["split", "merge"])
@simulated
async def test_a_restarted_host_with_an_old_table_finds_every_key(fleet, change, at):
    """One host is down while groups change, and the directory group loses its quorum before it is back."""
    hosts = await start(fleet, 4, [b"m"], paused=True)
    (old,) = (each for each in hosts if each.address not in directory_voters(hosts[0]))
    keeps, *lost = (each for each in hosts if each is not old)
    for group in (1, 2):
        await move(fleet, keeps.number, group=group)
    for word in "anz":
        await old.node.propose(word.encode(), word.encode())
    await until(lambda: is_saved(old))
    kill(old)
    await getattr(keeps.node, change)(at)
    await until(lambda: is_saved(keeps))
    kill(keeps, *lost)
    await revive(keeps, old)
    for times, host in enumerate((old, keeps), 1):
        for word in "anz":
            assert await host.node.query(word.encode(), word) == times
            assert await host.node.propose(word.encode(), word.encode()) == times + 1
    assert [word async for part in old.node.scan(b"", None, None) for word in part.answer] == [*"anz"]
