"""Ranges of simulated clusters split and merge while clients use them."""

from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs

from multiraft import MembershipRejected
from multiraft.cluster.machine.standing import present
from multiraft.cluster.sizing import splitter
from tests.cluster.test_any_key import until
from tests.cluster.word_fleet import (
    Shelves,
    count,
    eventually,
    kill,
    move,
    spread_over,
    start,
)
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow

EAGER = {"split_operations": 20, "split_after_s": 0.2}


@asynccontextmanager
async def clients(hosts, words, pause_s=0.1):
    """One client counts each word. Afterwards every host must have their totals."""
    counts, stop = dict.fromkeys(words, 0), trio.Event()
    async with trio.open_nursery() as nursery:
        for number, word in enumerate(counts):
            nursery.start_soon(count, hosts[number % len(hosts)].node, word, stop, counts, pause_s)
            await trio.sleep(pause_s / len(counts))  # the splitter samples only one key of each batch
        yield
        stop.set()
    for host in hosts:
        assert {word: await host.node.query(word.encode(), word) for word in counts} == counts


def ranges(host):
    table = host.node.router.table
    return len(table.groups) if table.complete else 0


@simulated
async def test_groups_of_programs_divide_and_unite_wherever_they_are(fleet):
    hosts = await start(fleet, 3)
    found = [each.node for each in hosts]
    async with clients(hosts, "abcxyz"):
        for cluster, key in zip(found, (b"m", b"b", b"z"), strict=True):
            await trio.sleep(0.3)
            assert await cluster.split(key) not in {1, 2, 3}
        with pytest.raises(MembershipRejected, match="not there"):
            await found[0].split(b"y")
        await until(lambda: all(ranges(each) == 4 for each in hosts))
        for cluster in found:
            assert [part.start async for part in cluster.scan(b"", None, None)] == [b"", b"b", b"m", b"z"]
        await until(lambda: spread_over(found[0]) == 3)
        with pytest.raises(MembershipRejected, match="no group begins at b'c'"):
            await found[1].merge(b"c")
        with pytest.raises(MembershipRejected, match="is the first"):
            await found[1].merge(b"")
        for cluster, key in zip(found, (b"m", b"z", b"b"), strict=True):
            assert await cluster.merge(key) in cluster.host.groups
            await trio.sleep(0.3)
    await until(lambda: all(ranges(each) == 1 for each in hosts))
    for cluster in found:
        assert [part.end async for part in cluster.scan(b"", None, None)] == [None]


@simulated
async def test_one_range_becomes_many_and_one_again_by_itself(fleet):
    (host,) = await start(fleet, 1, **EAGER)
    async with clients([host], [f"{letter}{digit}" for letter in "abcdefgh" for digit in range(2)]):
        await until(lambda: ranges(host) >= 6)
        await host.node.configure(split_operations=100_000, merge_after_s=0.5)
        await until(lambda: ranges(host) == 1)


class Reluctant(Shelves):
    """It refuses to split at first, as groups do while a replica is on its way."""

    refusals = 2

    def check_split(self, request):
        if self.refusals:
            self.refusals -= 1
            raise ValueError("not now")
        super().check_split(request)


@simulated
async def test_a_group_that_cannot_divide_now_is_asked_again_soon(fleet):
    (host,) = await start(fleet, 1, machine=Reluctant, **EAGER)
    async with clients([host], "abcdefgh"):
        await until(lambda: ranges(host) > 1, 20)


@simulated
async def test_a_group_divides_after_its_move_and_not_in_the_middle(fleet):
    """The new half would get the old replica and the new one."""
    first, _ = await start(fleet, 2, paused=True, copies=1, **EAGER)
    await move(fleet, 1)
    cluster, may_end = first.node, trio.Event()
    lead = cluster.reconciler._lead

    async def held(row, led):
        await may_end.wait()
        return await lead(row, led)

    vars(cluster.reconciler)["_lead"] = held
    await cluster.move(1, [2])
    await until(lambda: len(present(cluster.host.group(1))) == 2)
    async with clients([first], "abcdefgh"):
        await cluster.configure(paused=False)
        await trio.sleep(8 * splitter.LOOK_S)
        assert ranges(first) == 1
        may_end.set()
        await until(lambda: ranges(first) > 1)


@simulated
async def test_small_neighbours_unite_soon_after_they_may(fleet):
    """However long they had to be small before."""
    (host,) = await start(fleet, 1, [b"m"])
    assert len(host.node.router.table.groups) == 2
    await host.node.configure(merge_after_s=0.5)
    await until(lambda: ranges(host) == 1, 20)


@simulated
async def test_a_copy_that_never_got_to_join_goes_when_its_group_is_taken_in(fleet):
    """Its host ended before it was added. The replica would keep a drain waiting for ever."""
    first, second = await start(fleet, 2, [b"m"], copies=1, paused=True)
    ask = second.node.host._ask

    async def never_added(via, group, request):
        if request.add:
            await trio.sleep_forever()
        return await ask(via, group, request)

    vars(second.node.host)["_ask"] = never_added
    await first.node.move(2, [2])
    await until(lambda: 2 in second.node.host.groups)
    await trio.sleep(0.5)  # until it is on disk
    kill(second)
    await first.node.move(2, [1])
    await first.node.merge(b"m")
    await until(lambda: ranges(first) == 1)
    second.start()
    assert 2 in second.scheduler.groups
    await until(lambda: 2 not in second.scheduler.groups)


@simulated
async def test_a_group_whose_load_is_one_key_is_left_alone(fleet):
    (host,) = await start(fleet, 1, **EAGER)
    with capture_logs() as lines:
        async with clients([host], ["hot"], 0.02):
            await until(lambda: any("are for one key" in line["event"] for line in lines))
    assert ranges(host) == 1


@simulated
async def test_every_host_names_a_hot_key_while_it_is_hot(fleet):
    async def named_by(number):
        found = [each.node.status(await each.node.overview()) for each in hosts]
        return sum("are for the key 'hot'" in " ".join(each.warnings) for each in found) == number

    hosts = await start(fleet, 2, gone_after_s=5, **EAGER)
    async with clients(hosts, ["hot"], 0.02):
        await eventually(lambda: named_by(2))
    await eventually(lambda: named_by(0))


@simulated
async def test_small_neighbours_on_different_hosts_are_brought_together(fleet):
    """By the planner, which no longer balances ranges that are about to merge."""
    first, *_ = hosts = await start(fleet, 5, [b"b", b"c", b"x", b"y", b"z"], spread_s=5)
    async with clients(hosts, "abcxyz", 0.4):
        await until(lambda: spread_over(first.node) == 5, 100)
        await first.node.configure(split_operations=100_000, merge_after_s=0.5)
        await until(lambda: ranges(first) == 1, 180)
    await until(lambda: spread_over(first.node) == 3)
