"""What the load tester computes: who gets how much load, who leads what, what is reported."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from multiraft.cli.lab.arrivals import Arrivals
from multiraft.cli.lab.bench_host import Counter
from multiraft.cli.lab.hosts import balancing_moves
from multiraft.cli.lab.loads import Load
from multiraft.cli.lab.run import shares
from multiraft.cli.lab.text import print_others
from multiraft.types import Entry


@given(st.integers(1, 10_000), st.lists(st.integers(0, 1_000), min_size=1, max_size=9))
def test_shares_are_proportional_and_complete(inflight: int, led: list[int]) -> None:
    """All operations are given out, to those who lead, each to within one of its due."""
    parts = shares(inflight, led)
    total = sum(led)
    assert sum(parts) == (inflight if total else 0)
    for part, groups in zip(parts, led, strict=True):
        assert abs(part - (inflight * groups / total if total else 0)) < 1


@given(st.lists(st.integers(0, 60), min_size=1, max_size=7))
def test_moves_even_out_the_leaders(counts: list[int]) -> None:
    """Afterwards all lead as many, give or take one, and nothing moved that need not have."""
    led: list[list[int]] = []
    for host, count in enumerate(counts):
        led.append([host * 100 + group for group in range(count)])
    moves = balancing_moves(led)
    after = [set(groups) for groups in led]
    for host, own in enumerate(moves):
        for group, member in own:
            assert member - 1 != host
            after[host].remove(group)
            after[member - 1].add(group)
    sizes = [len(groups) for groups in after]
    assert max(sizes) - min(sizes) <= 1
    moved = sum(map(len, moves))
    assert moved == sum(max(0, before - now) for before, now in zip(counts, sizes, strict=True))


@pytest.mark.parametrize("payload", [b"", b"x" * 16])
def test_counter_counts_every_entry(payload: bytes) -> None:
    """The state machine under load really applies, and its snapshots carry what it has."""
    counter = Counter()
    assert list(counter.apply([Entry(1, 1, payload), Entry(2, 1, payload)])) == [1, 2]
    copy = Counter()
    copy.restore(counter.snapshot())
    assert (copy.count, copy.last) == (2, payload)
    assert copy.query(None) == 2


async def test_arrivals_are_random_and_in_the_mean_as_many_as_wanted() -> None:
    """Not one is early; gaps vary as those of a Poisson process do, which knows nothing of milliseconds."""
    arrivals = Arrivals(4000)
    moments = [arrivals.due]
    for _ in range(1000):
        moments.append(await arrivals.wait_next())
        assert time.perf_counter() >= moments[-1]
    arrivals.close()
    gaps = [after - before for before, after in itertools.pairwise(moments)]
    assert 0.2 < sum(gaps) < 0.3, "a quarter of a second; five deviations are 0.04"
    short = sum(gap < 0.0001 for gap in gaps) / 1000
    assert 0.25 < short < 0.41, "1 - exp(-0.4) is 0.33; five deviations are 0.075"


async def test_all_that_are_overdue_start_together() -> None:
    """One in each turn of the loop would be one in each pass, however many wait."""
    started = turns = 0

    class Endless(Load):
        async def _step(self, mixed: Iterator[bool] | None) -> None:  # noqa: ARG002 - the load's own
            nonlocal started
            started += 1
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(Endless([], 1, 16).at_random, 1e7, 1000)
        while started < 1000:
            await trio.lowlevel.checkpoint()
            turns += 1
        nursery.cancel_scope.cancel()
    assert turns < 100


def test_other_programs_are_told_of_below_a_table(capsys: pytest.CaptureFixture[str]) -> None:
    """The worst moment counts; a little is always going on."""
    print_others([0.0, 0.1])
    assert capsys.readouterr().out == ""
    print_others([0.1, 1.26, 0.3])
    assert "up to 1.3 processors" in capsys.readouterr().out
