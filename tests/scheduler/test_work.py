"""What an operation may cost in fdatasyncs, passes, frames and bytes, counted instead of timed.

Three hosts do known work (work_cluster.py). The bounds lie about 15 % above the counts, which
`python bench/bench_work.py` prints.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

import pytest

from tests.scheduler.work_cluster import Cost, Counts, WorkCluster, cluster_of, cost

# The leader's bytes and a follower's bytes: at most, per operation.
WRITES = {
    (48, 21): (43, 0.5),
    (48, 1): (101, 10.1),
    (1000, 1): (103, 11.3),
}
"""Waves of writes on all groups at once; by groups, and writes for each group."""

READS = {
    (48, 21): (2.2, 0.95),
    (48, 1): (46, 20),
    (1000, 1): (48, 21),
}
"""Waves of linearizable reads."""

IDLE = (75, 37)
"""A heartbeat interval in which nothing happens, whatever the number of groups: all of them rest."""

ONE_WRITE = (120, 20)
"""A single write in one group, whatever the number of groups."""

WAVES = 2
TICKS = 10


@cache
def cluster(groups: int) -> WorkCluster:
    """Made once: what is done to it leaves it as it was, but for longer logs."""
    return cluster_of(groups)


@cache
def idle(groups: int) -> tuple[Counts, list[Counts]]:
    """Some heartbeat intervals in which nothing happens."""
    own = cluster_of(groups)  # periodic work depends on a cluster's age, and so on the tests that ran before
    # By now whoever had something to do is at rest, and nobody asks for a leadership that was given away.
    own.tick(20 * TICKS)
    return own.counted(lambda: own.tick(TICKS))


def check(found: Cost, bound: tuple[float, float]) -> None:
    assert found.leader_bytes <= bound[0]
    assert found.follower_bytes <= bound[1]


def steady(work: Callable[[], None], groups: int, units: int) -> Cost:
    """Per unit, over several waves, after one: followers apply each wave with the next one's appends."""

    def waves() -> None:
        for _ in range(WAVES):
            work()

    work()
    return cost(*cluster(groups).counted(waves), WAVES * units)


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "each"), WRITES)
def test_a_write_costs_no_more_than_it_did(groups: int, each: int) -> None:
    """Bytes per write, on the leader's host and on a follower's."""
    work = partial(cluster(groups).write, range(1, groups + 1), each)
    check(steady(work, groups, groups * each), WRITES[groups, each])


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "each"), READS)
def test_a_read_costs_no_more_than_it_did(groups: int, each: int) -> None:
    """Reads of a group that are asked for together share a round, and rounds share frames."""
    work = partial(cluster(groups).read, range(1, groups + 1), each)
    check(steady(work, groups, groups * each), READS[groups, each])


@pytest.mark.slow
@pytest.mark.parametrize("groups", [48, 1000])
def test_an_idle_interval_costs_no_more_than_it_did(groups: int) -> None:
    check(cost(*idle(groups), TICKS), IDLE)


@pytest.mark.slow
def test_frames_at_idle_do_not_depend_on_the_groups() -> None:
    """One beat for each peer and interval, and one answer; and nothing is written."""
    for leader, followers in (idle(48), idle(1000)):
        assert leader.frames <= 2 * TICKS
        assert all(each.frames <= TICKS for each in followers)
        assert not any(each.syncs for each in (leader, *followers))


@pytest.mark.slow
@pytest.mark.parametrize("groups", [48, 1000])
def test_a_pass_syncs_at_most_once(groups: int) -> None:
    """However many groups have something to write: they share a batch, and it shares a sync."""
    leader, followers = cluster(groups).counted(lambda: cluster(groups).write(range(1, groups + 1)))
    for each in (leader, *followers):
        assert 0 < each.syncs <= each.passes


@pytest.mark.slow
def test_a_wave_takes_as_many_passes_syncs_and_frames_whatever_the_groups() -> None:
    """Passes follow round trips, not groups: a thousand groups' writes travel and rest together."""

    def wave(groups: int) -> list[Counts]:
        leader, followers = cluster(groups).counted(lambda: cluster(groups).write(range(1, groups + 1)))
        return [leader, *followers]

    for few, many in zip(wave(48), wave(1000), strict=True):
        assert (many.rounds, many.passes, many.syncs, many.frames) == (
            few.rounds,
            few.passes,
            few.syncs,
            few.frames,
        )


@pytest.mark.slow
def test_one_busy_group_costs_the_same_among_many() -> None:
    """A pass looks at the groups that have work, and never at those that exist."""
    few, many = cluster(48), cluster(1000)
    for each in (few, many):
        each.tick(20 * TICKS)  # what earlier work has left behind
        each.write([1])
    leader, followers = few.counted(lambda: few.write([1]))
    assert many.counted(lambda: many.write([1])) == (leader, followers)
    check(cost(leader, followers, 1), ONE_WRITE)
