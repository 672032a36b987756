"""Nothing that a planner wants makes a read or a write fail, or loses one. On simulated hosts."""

import random
from collections import Counter
from itertools import count as numbers

import pytest
import trio

from multiraft.cluster.control import overseer
from multiraft.cluster.planning.rounds import Plan
from tests.cluster.test_any_key import until
from tests.cluster.word_fleet import (
    kill,
    start,
)
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow

BOUNDARIES = [b"b", b"c", b"d"]
GROUPS = len(BOUNDARIES) + 1
NOWHERE = 99
"""No host has this number."""


def wrong(hosts, groups, now):
    """Targets with too few hosts, dead or unknown ones, one twice, or none; and leaders without a vote.

    A target stays for some seconds, or no move would get far.
    """
    plan = Plan({}, {}, Counter(nonsense=len(groups)))
    for group in groups:
        source = random.Random(f"{group}/{now // (2 + group % 4)}")
        some = source.sample([*hosts], source.randint(0, min(4, len(hosts))))
        plan.hosts[group] = tuple(some + source.choice(([], [], [], [], [NOWHERE], some[:1])))
        plan.leaders[group] = source.choice([*hosts])
    return plan


def is_even(cluster, hosts):
    groups = cluster.status().groups
    copies = Counter(number for group in groups for number in group.hosts)
    return (
        not any(each.waits for each in groups)
        and copies.keys() == {each.number for each in hosts}
        and copies.total() == 3 * GROUPS
        and max(copies.values()) - min(copies.values()) <= 2
    )


@simulated
async def test_nothing_fails_while_the_planner_is_wrong_and_it_heals(fleet, monkeypatch):
    async def write_and_read(word):
        for number in numbers(1):
            one, other = (hosts[(number + each) % len(hosts)].node for each in (0, 1))
            assert await one.propose(word.encode(), word.encode()) == number
            assert await other.query(word.encode(), word) == number
            done[word] = number
            await trio.sleep(0.2)

    hosts = await start(fleet, 6, BOUNDARIES, spread_s=5, gone_after_s=600, ready_after_s=1)
    cluster, done, places = hosts[0].node, dict.fromkeys("abcd", 0), set()
    await until(lambda: is_even(cluster, hosts), 90)
    kill(dead := hosts.pop())
    await trio.sleep(3)  # its groups elect new leaders
    async with trio.open_nursery() as nursery:
        for word in done:
            nursery.start_soon(write_and_read, word)
        with monkeypatch.context() as patch, trio.fail_after(200):
            patch.setattr(
                overseer, "_planned", lambda _, views, rows, *__: (wrong(views, rows, fleet.world.now), 0.0)
            )
            while len(places) <= 3 * GROUPS or min(done.values()) <= 60:
                places |= {(each.id, *each.hosts) for each in cluster.status().groups}
                await trio.sleep(0.2)
        assert min(map(len, places)) > 3, "a group always has at least three hosts"
        await cluster.remove_host(dead.address)
        await until(lambda: is_even(cluster, hosts), 90)
        nursery.cancel_scope.cancel()
